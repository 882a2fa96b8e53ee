#!/usr/bin/env bash
# Stands in for systemctl on the machines of the test cluster. It controls the servers that machine.sh runs.
set -euo pipefail
words=()
for argument; do [[ $argument == -* ]] || words+=("${argument%.service}"); done
verb=${words[0]} unit=/run/${words[1]:-}

is_active() { kill -0 "$(cat "$unit.pid" 2>/dev/null)" 2>/dev/null; }
stop() {
  touch "$unit.stopped"
  # The API server would wait a minute for its watches to end.
  while is_active; do
    kill "-$( ((SECONDS < 2)) && echo TERM || echo KILL)" "$(<"$unit.pid")" || :
    sleep 0.1
  done
}
start() {
  rm -f "$unit.stopped"
  until is_active; do sleep 0.1; done
  # containerd.service has Type=notify.
  if [[ $unit == /run/containerd ]]; then timeout 60 sh -c 'until ctr version >/dev/null 2>&1; do sleep 0.1; done'; fi
}

if [[ $verb == daemon-reload ]]; then exit; fi
if [[ ! -e $unit.pid ]]; then echo "Unit ${words[1]:-}.service not found." >&2 && exit 4; fi
case $verb in
is-active) is_active || exit 3 ;;
start | stop) $verb ;;
restart) stop && start ;;
*) echo "Unknown command verb $verb." >&2 && exit 1 ;;
esac
