"""How much memory and CPU time does a node need?"""
