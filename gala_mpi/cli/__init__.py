"""The command line: arguments, printing and exit codes. No other package imports it."""
