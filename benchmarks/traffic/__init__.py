"""How many bytes does a link carry?"""
