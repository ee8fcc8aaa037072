//! The login with which an app's images are pulled from their registry.

use std::io;

use data_encoding::{BASE64, BASE64URL};
use raptor_model::ImageReference;
use raptor_store::secrets::Vault;
use raptor_sys::files::write_atomic;
use serde_json::json;
use zeroize::Zeroizing;

/// Creates a temporary configuration directory for the Docker client, which contains `login`.
pub(super) fn write_client_config(login: &RegistryLogin) -> io::Result<tempfile::TempDir> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("config.json");
    write_atomic(&path, login.client_config().as_bytes()).map_err(io::Error::other)?;
    Ok(directory)
}

/// The credentials for a container registry.
pub(crate) struct RegistryLogin {
    pub(crate) host: String,
    login: Zeroizing<String>,
}

impl RegistryLogin {
    /// Returns the login for the registry of `image`, or `None` if this member has no such secret.
    pub(crate) fn for_image(vault: &Vault, image: &str) -> Option<Self> {
        let reference = ImageReference::parse(image);
        let login = vault.decrypt(&reference.login_secret()).ok()?;
        let host = reference.registry().to_owned();
        Some(Self { host, login: Zeroizing::new(login.trim_end().to_owned()) })
    }

    /// Returns the server address under which Docker stores the login for this registry.
    fn server(&self) -> &str {
        // Docker Hub still uses this legacy address.
        if self.host == "docker.io" { "https://index.docker.io/v1/" } else { &self.host }
    }

    /// Returns the content of a `config.json` that logs the Docker client in to this registry.
    pub(crate) fn client_config(&self) -> Zeroizing<String> {
        let auth = BASE64.encode(self.login.as_bytes());
        Zeroizing::new(json!({"auths": {self.server(): {"auth": auth}}}).to_string())
    }

    /// Returns the value of the `X-Registry-Auth` header for Docker's API.
    pub(crate) fn auth_header(&self) -> Zeroizing<String> {
        let (user, password) = self.login.split_once(':').unwrap_or((&self.login, ""));
        let login = json!({"username": user, "password": password, "serveraddress": self.server()});
        Zeroizing::new(BASE64URL.encode(login.to_string().as_bytes()))
    }
}
