"""How long does a shelf of small computers need for a good model? See `__main__`."""
