"""A controller as a Functional Mock-up Unit of FMI 2 or 3, for co-simulation and model exchange. Needs no FMI library.

`headers` holds the standard's own header files, with their licence. Entry point: `archive.fmu_bytes`.
"""
