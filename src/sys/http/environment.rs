//! The environment variables that name proxies and certificate authorities.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, fmt, fs};

/// The variables that name the proxy for a scheme, in the order in which curl tries them. Like
/// curl, raptor ignores `HTTP_PROXY`, which a CGI server fills from a request header.
pub(super) const HTTP_PROXY: &[&str] = &["http_proxy", "all_proxy", "ALL_PROXY"];
pub(super) const HTTPS_PROXY: &[&str] = &["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"];
pub(super) const NO_PROXY: &[&str] = &["no_proxy", "NO_PROXY"];
pub(super) const CERTIFICATE_FILE: &[&str] = &["SSL_CERT_FILE"];
pub(super) const CERTIFICATE_DIRECTORY: &[&str] = &["SSL_CERT_DIR"];

/// The file from which `pam_env` sets the variables of every login. No service manager reads it.
const LOGIN_FILE: &str = "/etc/environment";

static READS_LOGIN_FILE: AtomicBool = AtomicBool::new(false);

/// The variables from which a [`Client`](super::Client) takes its proxies and additional
/// certificate authorities. The default has none.
#[derive(Clone, Default)]
pub struct Environment(BTreeMap<String, String>);

impl Environment {
    /// Makes [`Self::current`] fall back to `/etc/environment`, for a process that no login has
    /// started. The variables stay out of the process's own environment, so no child inherits them.
    pub fn use_login_file() {
        READS_LOGIN_FILE.store(true, Ordering::Relaxed);
    }

    /// Returns the variables of this process. See also [`Self::use_login_file`].
    pub fn current() -> Self {
        let own = Self::relevant(|name| env::var(name).ok());
        if !READS_LOGIN_FILE.load(Ordering::Relaxed) {
            return own;
        }
        match fs::read(LOGIN_FILE) {
            Ok(bytes) => own.or_login_file(&String::from_utf8_lossy(&bytes)),
            Err(_) => own,
        }
    }

    fn relevant(value_of: impl Fn(&str) -> Option<String>) -> Self {
        let names = [HTTP_PROXY, HTTPS_PROXY, NO_PROXY, CERTIFICATE_FILE, CERTIFICATE_DIRECTORY];
        names.concat().into_iter().filter_map(|name| Some((name, value_of(name)?))).collect()
    }

    /// Adds the variables in the `text` of `/etc/environment` that are not set in either case.
    fn or_login_file(self, text: &str) -> Self {
        let assignments = parse_login_file(text);
        Self::relevant(|name| {
            let is_set = self.0.keys().any(|own| own.eq_ignore_ascii_case(name));
            if is_set { self.0.get(name).cloned() } else { assignments.get(name).cloned() }
        })
    }

    /// Returns the name and the value of each variable, for a child process that makes requests.
    pub fn variables(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter()
    }

    /// Returns the name and the value of the first of `names` that is set and not empty.
    pub(super) fn first(&self, names: &[&'static str]) -> Option<(&'static str, &str)> {
        let mut set = names.iter().filter_map(|name| Some((*name, self.0.get(*name)?.trim())));
        set.find(|(_, value)| !value.is_empty())
    }
}

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Environment {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(variables: I) -> Self {
        Self(variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
    }
}

/// Shows only the names, because the URL of a proxy may contain a password.
impl fmt::Debug for Environment {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.0.keys()).finish()
    }
}

/// Parses `/etc/environment` as `pam_env` does. It is not a shell script: `#` starts a comment even
/// in quotes, nothing is expanded, and a name without `=` unsets the variable.
fn parse_login_file(text: &str) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    let mut statement = String::new();
    for line in text.lines() {
        let code = line.split('#').next().unwrap_or_default().trim_end();
        if let Some(start) = code.strip_suffix('\\') {
            statement.push_str(start);
            continue;
        }
        statement.push_str(code);

        let assignment = statement.trim_start();
        let assignment = assignment.strip_prefix("export ").unwrap_or(assignment);
        match assignment.split_once('=') {
            Some((name, value)) => variables.insert(name.to_owned(), unquote(value).to_owned()),
            None => variables.remove(assignment),
        };
        statement.clear();
    }
    variables
}

fn unquote(value: &str) -> &str {
    let Some(inner) = value.strip_prefix(['"', '\'']) else { return value };
    inner.strip_suffix(['"', '\'']).unwrap_or(inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(own: &[(&str, &str)], file: &str) -> Vec<String> {
        let own: Environment = own.iter().copied().collect();
        let merged = own.or_login_file(file);
        merged.variables().map(|(name, value)| format!("{name}={value}")).collect()
    }

    #[test]
    fn login_file_is_read_as_pam_env_reads_it() {
        let file = "# http_proxy=http://old\nPATH=/bin\n\n  export http_proxy=\"http://me:a$b=`c@p:1\" # now\n\
                    https_proxy=http://first\nhttps_proxy='http://p:2'\r\nno_proxy=a,\\\nb\n\
                    all_proxy=p:3\nall_proxy\nALL_PROXY = p:4\nSSL_CERT_FILE=/ca.pem";

        let expected = [
            "SSL_CERT_FILE=/ca.pem",
            "http_proxy=http://me:a$b=`c@p:1",
            "https_proxy=http://p:2",
            "no_proxy=a,b",
        ];
        assert_eq!(merged(&[], file), expected);
    }

    #[test]
    fn variable_of_the_process_overrides_the_login_file_in_either_case() {
        let own = [("HTTPS_PROXY", "own"), ("http_proxy", "")];
        let merged = merged(&own, "https_proxy=file\nhttp_proxy=file\nno_proxy=file\n");

        assert_eq!(merged, ["HTTPS_PROXY=own", "http_proxy=", "no_proxy=file"]);
    }
}
