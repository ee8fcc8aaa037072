//! The login of a registry: the secret `registry-HOST`, with `USER:PASSWORD`.

use data_encoding::{BASE64, BASE64URL};
use raptor_model::ImageReference;
use serde_json::json;
use zeroize::Zeroizing;

use crate::secrets::Vault;

pub(crate) struct RegistryLogin {
    /// The registry.
    pub(crate) host: String,
    login: Zeroizing<String>,
}

impl RegistryLogin {
    /// The login for the registry of `image`; none if the cluster has none.
    pub(crate) fn of(vault: &Vault, image: &str) -> Option<Self> {
        let reference = ImageReference::parse(image);
        let login = vault.open(&reference.login_secret()).ok()?;
        let host = reference.registry().to_owned();
        Some(Self { host, login: Zeroizing::new(login.trim_end().to_owned()) })
    }

    /// The registry as Docker names it in logins.
    fn server(&self) -> &str {
        // Docker has kept this name for its own registry.
        if self.host == "docker.io" { "https://index.docker.io/v1/" } else { &self.host }
    }

    /// The file `config.json` of the client program.
    pub(crate) fn client_config(&self) -> Zeroizing<String> {
        let auth = BASE64.encode(self.login.as_bytes());
        Zeroizing::new(json!({"auths": {self.server(): {"auth": auth}}}).to_string())
    }

    /// The header `X-Registry-Auth` of the engine's API.
    pub(crate) fn header(&self) -> Zeroizing<String> {
        let (user, password) = self.login.split_once(':').unwrap_or((&self.login, ""));
        let login = json!({"username": user, "password": password, "serveraddress": self.server()});
        Zeroizing::new(BASE64URL.encode(login.to_string().as_bytes()))
    }
}
