"""The file types of the package, which pyproject.toml now defines."""

from hierfl.deploy.ssh.package import list_package_files

PACKAGED_SUFFIXES = {file.suffix for file in list_package_files().values()}
