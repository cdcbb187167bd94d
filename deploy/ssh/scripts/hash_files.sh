#!/bin/sh
# hash_files.sh FOLDER: prints `SHA256  ./PATH` and a zero byte for each file in the folder.
# A folder in it has a hyphen as its hash.
set -eu
cd "$1" 2>/dev/null || exit 0
find . -mindepth 1 -type d -printf '-  %p\0'
find . -type f -exec sha256sum --zero {} +
