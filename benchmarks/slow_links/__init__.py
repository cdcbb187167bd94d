"""How long does a federation wait for slow links and edges?"""
