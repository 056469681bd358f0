"""What the benchmarks run on. Scripts put benchmarks/ on the module path to import it."""
