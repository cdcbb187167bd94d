"""Keeps the names of earlier releases working, each with a warning that gives the present one.

`former_names` lists all former modules and names, and `table` reads that list. `importer` is the
import hook that `import hierfl` installs; it asks `redirects` when a module or a name is missing.
`former_roles` finds `clients`, `cloud`, `deploy` and `edge`, which were packages of their own.
`former_members` lists renamed methods and attributes, and `members` makes aliases of them.
`adapters` holds former functions and classes that have no successor, and `removed_names` the
internal ones that are not kept. `pickles` upgrades stored objects.

No other package imports this one: the hook adds to a module what that module needs.
"""
