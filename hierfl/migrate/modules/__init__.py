"""The modules that stored data name, by package; see `hierfl.migrate.module_names`."""
