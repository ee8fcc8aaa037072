//! Settings that all cloud drivers have.

use std::path::PathBuf;
use std::time::Duration;

use raptor_sys::http::is_loopback;
use serde::Deserialize;

use crate::compute::error::ComputeCause;

/// The settings, as in the configuration.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CloudSettings {
    /// The API's address, if it is not the provider's own.
    pub api: Option<String>,
    /// The cluster's secret with the token, if the environment has none.
    pub token_secret: Option<String>,
    /// A file of mode 0600 with the token, if there is none in the environment or the secret.
    pub token_file: Option<PathBuf>,
    /// The region of new machines.
    pub region: String,
    pub size: String,
    /// Their image: a name, or the provider's id.
    pub image: String,
    /// Their private network (VPC, subnet).
    pub network: Option<String>,
    /// Their firewall or security group.
    pub firewall: Option<String>,
    /// Whether they get an IPv6 address.
    pub ipv6: bool,
    /// More tags for them, besides raptor's own.
    pub tags: Vec<String>,
    /// Milliseconds until a new machine must accept an SSH login.
    pub boot_timeout_ms: Option<u64>,
}

/// Enough for the slowest provider on a bad day.
pub const BOOT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

impl CloudSettings {
    /// Time until a new machine must be ready.
    pub(super) fn boot_timeout(&self) -> Duration {
        self.boot_timeout_ms.map_or(BOOT_TIMEOUT_DEFAULT, Duration::from_millis)
    }

    /// Refuses invalid settings, and an API address that would transmit the token unencrypted.
    pub(crate) fn check(&self) -> Result<(), ComputeCause> {
        let refuse = |path: &str, message: String| {
            Err(ComputeCause::Settings { path: path.to_owned(), message })
        };
        for (path, value) in
            [("region", &self.region), ("size", &self.size), ("image", &self.image)]
        {
            let sound = |character: char| !character.is_whitespace() && !character.is_control();
            if value.is_empty() || !value.chars().all(sound) {
                return refuse(path, format!("{value:?} is not a valid {path}"));
            }
        }
        let Some(api) = &self.api else { return Ok(()) };
        let Ok(url) = reqwest::Url::parse(api) else {
            return refuse("api", format!("{api:?} is not a URL"));
        };
        if url.scheme() != "https" && !(url.scheme() == "http" && is_loopback(&url)) {
            let why = "expected https://, to protect the token; http:// is only allowed for this computer";
            return refuse("api", why.to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(api: &str) -> CloudSettings {
        CloudSettings {
            api: Some(api.to_owned()),
            region: "fra1".to_owned(),
            size: "small".to_owned(),
            image: "debian".to_owned(),
            ..CloudSettings::default()
        }
    }

    #[test]
    fn cloud_api_address_must_use_https_unless_it_is_local() {
        for sound in ["https://api.example/v1", "http://127.0.0.1:80", "http://[::1]:1/v2"] {
            settings(sound).check().unwrap();
        }
        for unsafe_api in ["http://api.example", "http://127.0.0.1.example", "ftp://x", "x"] {
            assert!(settings(unsafe_api).check().is_err(), "{unsafe_api}");
        }
    }

    #[test]
    fn cloud_settings_without_a_size_are_refused() {
        let missing = CloudSettings { size: String::new(), ..settings("https://x") };
        let error = missing.check().unwrap_err().to_string();
        assert_eq!(error, "size: \"\" is not a valid size");
    }
}
