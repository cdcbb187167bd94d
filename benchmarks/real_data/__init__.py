"""How well does hierfl learn from real data sets?"""
