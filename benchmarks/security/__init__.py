"""What do dishonest nodes and privacy cost in accuracy?"""
