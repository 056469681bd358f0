"""Moved to `gala_mpi.settings.resolve`."""

from gala_mpi.settings.resolve import check_meaning as check_meaning
