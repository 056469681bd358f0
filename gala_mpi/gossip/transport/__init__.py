"""Mailboxes in one-sided windows, and the thread that delivers between nodes."""
