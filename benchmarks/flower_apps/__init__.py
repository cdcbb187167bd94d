"""Which Flower apps run on hierfl, and how fast?"""
