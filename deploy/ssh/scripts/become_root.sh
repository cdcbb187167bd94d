#!/bin/sh
# Runs as the login, and runs a script as root. A zero byte among the errors marks the script's
# start, and so the end of what sudo says, in whatever language.
# Input: the password's line if there is one, an empty line, the script as a line of base64, and
# then the script's own input.
password=$1

# Only the shell's `read` leaves the rest of a pipe alone; the `head -c` of uutils reads ahead.
# shellcheck disable=SC2016
run_script='printf "\000" >&2
while IFS= read -r line && [ -n "$line" ]; do :; done
read -r line && eval "$(printf %s "$line" | base64 -d)"'

# After a wrong password, sudo asks again, and pam_faillock counts even the end of the input as
# another failure. So the input stays open, and sudo is killed at its second prompt.
# shellcheck disable=SC2016
try_password='{ cat; sleep 6; } | { sudo -S -p "hierfl-asks
" true 2>&1 && echo hierfl-accepted; echo hierfl-ended; } | {
  while IFS= read -r line; do
    case $line in
      *hierfl-ended) break ;;
      *hierfl-asks) [ -z "${has_asked-}" ] || break; has_asked=yes ;;
      *) printf "%s\n" "$line" ;;
    esac
  done
  kill -9 0
}'

# sudo drops SSH_CONNECTION from the environment.
set -- sh -c "$run_script" sh "${SSH_CONNECTION-}"
if [ "$(id -u)" = 0 ]; then exec "$@"; fi
told=$(sudo -n true 2>&1) && exec sudo -n "$@"
code=$?
if [ -n "$password" ] && [ "$code" = 1 ]; then
  # setsid keeps this shell out of the group that is killed.
  told=$(exec 2>/dev/null; printf '%s\n' "$password" | setsid sh -c "$try_password")
  case $told in *hierfl-accepted) exec sudo -S -p '' "$@" ;; esac
fi
printf '%s\n' "$told" >&2
exit "$code"
