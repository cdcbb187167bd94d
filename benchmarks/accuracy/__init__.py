"""How accurate are the algorithms?"""
