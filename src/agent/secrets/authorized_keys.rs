//! Keeps the cluster's SSH key in `authorized_keys` of a machine that raptor created.

use std::process::Stdio;
use std::time::Duration;

use crate::exec::process;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Limit of the script's output in an error message, in bytes.
const OUTPUT_LENGTH_MAX: usize = 1024;

/// Writes the line `$2` into the file of the user `$1`. It replaces the line that ends with the same word.
/// Other lines stay as they are, and the file is replaced atomically.
const SCRIPT: &str = r#"
set -eu
umask 077
home=
while IFS=: read -r name _ _ _ _ folder _; do
  if [ "$name" = "$1" ]; then home=$folder; break; fi
done </etc/passwd
[ -n "$home" ] && [ -d "$home" ] || { echo "$1 has no home folder"; exit 1; }
owner=$(stat -c %u:%g "$home")
folder=$home/.ssh file=$home/.ssh/authorized_keys mark=${2##* }
[ -d "$folder" ] || { mkdir "$folder"; chown "$owner" "$folder"; }
if [ -f "$file" ] && grep -qxF -e "$2" "$file" && [ "$(grep -c -e " $mark\$" "$file")" = 1 ]; then
  exit 0
fi
new=$file.raptor-$$
trap 'rm -f "$new"' EXIT
{ if [ -f "$file" ]; then grep -v -e " $mark\$" "$file" || :; fi; printf '%s\n' "$2"; } >"$new"
chown "$owner" "$new"
mv "$new" "$file"
"#;

/// Allows the key in `line` to log in as `user`. It replaces an earlier key with the same last word.
pub async fn keep(user: &str, line: &str) -> Result<(), String> {
    let argv = ["sh", "-c", SCRIPT, "sh", user, line].map(str::to_owned);
    match process::output(&argv, Stdio::null(), TIMEOUT, OUTPUT_LENGTH_MAX).await? {
        (0, _) => Ok(()),
        (status, output) => Err(format!("exit status {status}: {}", output.trim())),
    }
}
