"""How does a run go on when nodes fail?"""
