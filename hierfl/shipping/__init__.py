"""Decides which files of a user's project go to which machine, and what each machine must install.

A project's folder holds code beside data, keys and results. Code goes to all nodes, whereas data
and keys may go only to the node that owns them. `file_rules` gives each file its recipients and a
reason, which are a route of `file_routes`. Every command that copies, mounts, hashes or exports
files asks these rules, through one of three walks: `project_files` for code, `data_files` for data,
and `exported_files` for a model folder. `code_bundle` holds the code that travels, and
`requirements` names the packages that a topology needs. `git_ignore` tells the rules what Git
ignores.
"""
