#!/bin/sh
# Prints lines of the journal, each after the name of its service.
# Arguments: those below, then the services.
set -eu
lines=$1
follows=$2 # not empty: new lines are printed too, for as long as somebody reads
shift 2

# The shell writes each line at once and in one piece, so the services' lines do not mix.
label_lines() {
  while IFS= read -r line || [ -n "$line" ]; do printf '%s %s\n' "$1" "$line"; done
}

if [ -z "$follows" ]; then
  for service; do
    journalctl --unit "$service" --lines "$lines" --no-pager --output cat | label_lines "$service"
  done
  exit 0
fi

# Without a terminal, sshd sends no signal when the connection ends, and a silent journalctl would
# stay for ever. So an empty line each second finds out whether anybody still reads.
followers=
trap 'kill $followers 2>/dev/null' EXIT
trap 'exit 0' PIPE HUP TERM
pipes=$(mktemp -d)
for service; do
  mkfifo "$pipes/log"
  # Since systemd 250, --follow hides earlier boots. Some versions lift that only for --merge, and
  # others refuse --merge unless --boot=all comes after --follow.
  journalctl --unit "$service" --lines "$lines" --no-pager --output cat \
    --follow --merge --boot=all > "$pipes/log" &
  followers="$followers $!"
  exec 3< "$pipes/log"
  label_lines "$service" <&3 &
  exec 3<&-
  rm "$pipes/log"
done
rmdir "$pipes"
while echo; do sleep 1; done
