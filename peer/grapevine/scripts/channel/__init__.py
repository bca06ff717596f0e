"""The messages and files through which a script, its daemon and its launcher communicate, beyond those of sites/channel/."""
