//! API tokens: read when first needed, and never logged.

use std::path::Path;

use raptor_model::text_decoding::{self, is_invisible};
use raptor_sys::secret_string::SecretString;
use zeroize::Zeroizing;

use crate::compute::cloud::error::CloudCause;
use crate::compute::cloud::settings::CloudSettings;
use crate::compute::{SecretLookup, private_file};

/// Longest token: AWS session tokens are the longest, with about 1.5 KiB.
const LENGTH_MAX: u64 = 8 * 1024;

/// Looks up an environment variable.
type VariableLookup = Box<dyn Fn(&str) -> Option<String> + Send + Sync>;

/// Sources of tokens other than files.
pub(super) struct TokenSources {
    variables: VariableLookup,
    secrets: SecretLookup,
}

impl TokenSources {
    /// Uses variables by name, and the cluster's secrets.
    pub(super) fn new(
        variables: impl Fn(&str) -> Option<String> + Send + Sync + 'static,
        secrets: SecretLookup,
    ) -> Self {
        Self { variables: Box::new(variables), secrets }
    }

    /// The value of an environment variable.
    pub(super) fn variable(&self, name: &str) -> Option<String> {
        (self.variables)(name)
    }
}

/// The token in the first of `variables` that is set, or else the one in `settings`.
pub(super) fn token(
    variables: &[&str],
    named: &'static str,
    settings: &CloudSettings,
    environment: &TokenSources,
) -> Result<SecretString, CloudCause> {
    for name in variables {
        if let Some(secret) = variable(name, environment)? {
            return Ok(secret);
        }
    }
    stored(named, settings, environment, 1)
}

/// The secret in an environment variable; none if it is empty or not set.
pub(super) fn variable(
    name: &str,
    environment: &TokenSources,
) -> Result<Option<SecretString>, CloudCause> {
    let given = environment.variable(name).map(Zeroizing::new);
    let Some(text) = given.filter(|text| !text.chars().all(is_invisible)) else { return Ok(None) };
    let refuse = |why| CloudCause::TokenVariable { variable: name.to_owned(), why };
    text_decoding::token(&text, 1).map(|token| Some(SecretString::new(token))).map_err(refuse)
}

/// The secret or file that `settings` name, with at most `words` words.
pub(super) fn stored(
    named: &'static str,
    settings: &CloudSettings,
    environment: &TokenSources,
    words: usize,
) -> Result<SecretString, CloudCause> {
    match (&settings.token_secret, &settings.token_file) {
        (Some(name), _) => {
            let refuse = |why| CloudCause::TokenSecret { name: name.clone(), why };
            let text = (environment.secrets)(name).map_err(refuse)?;
            text_decoding::token(&text, words).map(SecretString::new).map_err(refuse)
        }
        (None, Some(file)) => read(file, words),
        (None, None) => Err(CloudCause::NoToken { variables: named }),
    }
}

/// Reads a file that nobody else may read.
fn read(path: &Path, words: usize) -> Result<SecretString, CloudCause> {
    let refuse = |why: String| CloudCause::TokenFile { path: path.to_owned(), why };
    let text = private_file::read(path, LENGTH_MAX).map_err(refuse)?;
    text_decoding::token(&text, words).map(SecretString::new).map_err(refuse)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Arc;

    use super::*;

    fn environment(variable: Option<&'static str>) -> TokenSources {
        let secrets: SecretLookup = Arc::new(|name| match name {
            "token" => Ok(Zeroizing::new("from-secret\n".to_owned())),
            _ => Err("there is no such secret".to_owned()),
        });
        TokenSources::new(move |name| variable.filter(|_| name == "T").map(str::to_owned), secrets)
    }

    #[test]
    fn token_is_read_from_the_environment_then_the_secret_then_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        fs::write(&file, " from-file\n").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        let settings = |secret: Option<&str>, file: Option<&Path>| CloudSettings {
            token_secret: secret.map(str::to_owned),
            token_file: file.map(Path::to_owned),
            ..CloudSettings::default()
        };
        let (both, only_file) = (settings(Some("token"), Some(&file)), settings(None, Some(&file)));
        for (variable, settings, expected) in [
            (Some("from-environment\n"), &both, "from-environment"),
            (Some(" "), &both, "from-secret"),
            (None, &both, "from-secret"),
            (None, &only_file, "from-file"),
        ] {
            let found = token(&["T"], "T", settings, &environment(variable)).unwrap();
            assert_eq!(found.reveal(), expected);
        }
        let odd = environment(Some("T=from-environment"));
        let error = token(&["T"], "T", &both, &odd).unwrap_err().to_string();
        assert!(
            error.starts_with("cannot use the token in T: it starts with a variable name"),
            "{error}"
        );
        let error = token(&["T"], "T", &settings(None, None), &environment(None)).unwrap_err();
        assert!(error.to_string().contains("T is not set"), "{error}");
        let error = token(&["T"], "T", &settings(Some("x"), Some(&file)), &environment(None));
        let error = error.unwrap_err().to_string();
        assert_eq!(error, "cannot use the secret \"x\": there is no such secret");
    }

    #[test]
    fn token_file_that_is_empty_or_readable_by_others_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        fs::write(&file, "secret").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        let error = read(&file, 1).unwrap_err().to_string();
        assert!(error.contains("mode 0640, expected 0600") && !error.contains("secret"), "{error}");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(&file, "\n").unwrap();
        assert!(read(&file, 1).unwrap_err().to_string().contains("it is empty"));
        assert!(read(&folder.path().join("none"), 1).is_err());
    }

    #[test]
    fn secret_is_hidden_in_debug_output_and_messages() {
        let secret = SecretString::new("hunter2");
        assert_eq!(format!("{secret:?}"), "SecretString");
        assert_eq!(secret.redact("token hunter2 is wrong"), "token [secret] is wrong");
    }
}
