//! Quotes words for options of `ssh`.

use raptor_machines::ssh::quote::quote;

/// Quotes a word for an option of `ssh`. Doubles `%`, because `ssh` expands tokens in `ProxyCommand`
/// (`ssh_config(5)`, TOKENS).
pub fn quote_for_ssh_option(word: &str) -> String {
    quote(&word.replace('%', "%%"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_signs_are_escaped_in_ssh_options() {
        assert_eq!(quote_for_ssh_option("/a%h/b c"), "'/a%%h/b c'");
    }
}
