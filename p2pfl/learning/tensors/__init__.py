"""Copying and encoding of tensors."""
