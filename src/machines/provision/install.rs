//! Installs raptor's program. Releases are installed side by side, and the link `current` selects the active
//! one. Pure.

use crate::ssh::quote::quote;

/// The name of a release: the version and the start of the program's SHA-256.
pub fn release_name(version: &str, sha256: &str) -> String {
    let version: String =
        version
            .chars()
            .map(|letter| {
                if letter.is_ascii_alphanumeric() || ".-+".contains(letter) { letter } else { '_' }
            })
            .collect();
    format!("{version}-{}", sha256.chars().take(8).collect::<String>())
}

/// Shell text that makes an uploaded `release` the active one. It runs the program first, so a program that
/// cannot run here never becomes active.
pub fn switch(release: &str) -> String {
    let release = quote(release);
    format!(
        "title install\n\
         must \"$library/releases/\"{release}/raptor version\n\
         if [ \"$(readlink \"$library/current\")\" != releases/{release} ]; then\n\
           changed=yes; must link releases/{release} \"$library/current\"\n\
         fi\n\
         if [ -L \"$command\" ] || [ ! -e \"$command\" ]; then\n\
           must link \"$program\" \"$command\"\n\
         fi"
    )
}

/// Shell text that removes all releases except `keep`.
pub fn prune(keep: &[&str]) -> String {
    let patterns: Vec<String> = keep.iter().map(|release| quote(release)).collect();
    format!(
        "for old in \"$library\"/releases/*; do\n\
         case ${{old##*/}} in {}) ;; *) rm -rf \"$old\" ;; esac; done",
        patterns.join("|")
    )
}
