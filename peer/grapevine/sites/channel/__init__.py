"""The messages and the shared vectors through which a training loop and its daemon communicate."""
