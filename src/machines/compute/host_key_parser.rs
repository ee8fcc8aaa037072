//! Extracts SSH host keys from the untrusted output of machines and commands.

use data_encoding::BASE64;

const HOST_KEYS_MAX: usize = 8;

/// Returns the first eight public keys in `text`, each as `TYPE BASE64`.
///
/// All other lines and the keys' comments are dropped, because the result is written to a
/// `known_hosts` file.
pub fn parse(text: &str) -> Vec<String> {
    text.lines().filter_map(parse_line).take(HOST_KEYS_MAX).collect()
}

/// Returns the `TYPE BASE64` at the start of `line`, or `None` if the line is not a public key.
fn parse_line(line: &str) -> Option<String> {
    let mut words = line.split_ascii_whitespace();
    let kind = words.next()?;
    let key = words.next()?;

    let is_valid = kind.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-@.".contains(&byte))
        && key.len() >= 32
        && BASE64.decode(key.as_bytes()).is_ok();
    if is_valid { Some(format!("{kind} {key}")) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ1v0ZZ0S5K3cV0q5yHc0m2Yp0q3V7i3v9V1l2s3t4u5";

    #[test]
    fn only_valid_public_host_keys_are_accepted() {
        let text = format!("{KEY} root@x\n\n@cert-authority * {KEY}\nssh-rsa short\n* {KEY}\n");
        assert_eq!(parse(&text), [KEY]);
        assert_eq!(parse(&format!("{KEY}\n").repeat(100)).len(), HOST_KEYS_MAX);
    }
}
