"""Example scripts and tasks. Without this file, the package `examples` that Opacus installs would hide this folder."""
