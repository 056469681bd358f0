"""Kinds of simulator. The rest of the package knows only `kind.Kind`, and gets one from `registry.find_kind`."""
