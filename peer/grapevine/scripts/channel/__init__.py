"""The messages and files through which a script, its daemon and its launcher communicate."""
