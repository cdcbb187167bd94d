"""Turns what an earlier release has stored into today's form. No other package knows a former form.

Each module is about one kind of stored data, and has a function for each step between two formats.
The code that opens a file calls the module, and from then on sees only today's form.

A migration works on plain data in memory and writes nothing. So a read-only folder opens, and a
kill loses nothing. A migration imports nothing of the layers above, whose classes and defaults
change with each release, while the meaning of a stored file must not.
"""
