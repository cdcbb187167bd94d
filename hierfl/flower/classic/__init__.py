"""Flower's classic protocol, `FlowerService.Join`, for clients and servers that lack hierfl."""
