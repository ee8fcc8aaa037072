# Prints the log of each module that reports its health. The caller sets `home`.
for report in "$home"/health/*; do
  [ -f "$report" ] || continue
  service=raptor-${report##*/}
  printf '=== %s\n' "$service"
  if [ -e "/etc/systemd/system/$service.service" ]; then
    journalctl --no-pager --quiet --output=cat --unit="$service.service" --lines=1000
  else
    tail -n 1000 "/var/log/raptor/$service.log"
  fi 2>&1 || true
done
