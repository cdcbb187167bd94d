"""What do one bit and votes save a Flower app?"""
