set -eu
# Check sshd's effective configuration, from all of its files. The case of the keywords depends on the version.
sshd -T 2>/dev/null | grep -qix 'PasswordAuthentication no'
sshd -T 2>/dev/null | grep -qix "MaxAuthTries $max_auth_tries"
