if [ -L "$command" ] || [ ! -e "$command" ]; then
  must link "$binary" "$command"
fi
# The secure_path of Debian forky lacks /usr/local/bin, so `sudo raptor` needs a second link.
# /usr may be read-only, and the agent works without that link.
if grep -hs '^Defaults.*secure_path' "$root/etc/sudoers" "$root/etc/sudoers-rs" | grep -qv /usr/local/bin; then
  [ -e "$sudo_command" ] || [ -L "$sudo_command" ] || run ln -s "$binary" "$sudo_command" || true
fi
