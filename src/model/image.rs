//! References to container images: `[REGISTRY/]NAME[:TAG][@sha256:DIGEST]`.

use serde::{Deserialize, Serialize};

const DOCKER_HUB: &str = "docker.io";

/// What begins the name of the secret with the login of a registry.
const LOGIN_PREFIX: &str = "registry-";

const SHORT_DIGITS: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageReference<'a> {
    /// The registry and the name in it.
    pub repository: &'a str,
    pub tag: Option<&'a str>,
    /// The digits of the digest: the registry's, or the image's id if no registry has it.
    pub digest: Option<&'a str>,
}

impl<'a> ImageReference<'a> {
    pub fn parse(text: &'a str) -> Self {
        let (name, digest) = match text.split_once("@sha256:") {
            Some((name, digest)) => (name, Some(digest)),
            None => (text, None),
        };
        match name.rsplit_once(':') {
            // Before a slash, it is the registry's port.
            Some((repository, tag)) if !tag.contains('/') => {
                Self { repository, tag: Some(tag), digest }
            }
            _ => Self { repository: name, tag: None, digest },
        }
    }

    /// The registry, as Docker finds it.
    pub fn registry(&self) -> &'a str {
        match self.repository.split_once('/') {
            Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
            _ => DOCKER_HUB,
        }
    }

    /// The secret with the login of the registry, as `USER:PASSWORD`. A `-` is doubled, or whoever owns
    /// `hub-example.org` would get the login of `hub.example.org`.
    pub fn login_secret(&self) -> String {
        let plain = |character: char| {
            if character.is_ascii_alphanumeric() { character.to_ascii_lowercase() } else { '-' }
        };
        LOGIN_PREFIX.chars().chain(self.registry().replace('-', "--").chars().map(plain)).collect()
    }

    /// The repository, as engines write it.
    pub fn familiar_repository(&self) -> &'a str {
        let prefix = "docker.io/";
        let name = self.repository.strip_prefix(prefix).unwrap_or(self.repository);
        name.strip_prefix("library/").unwrap_or(name)
    }

    /// The reference without its digest.
    pub fn name(&self) -> String {
        match self.tag {
            Some(tag) => format!("{}:{tag}", self.repository),
            None => self.repository.to_owned(),
        }
    }

    /// The reference with a digest, which is written as `sha256:DIGITS`.
    pub fn pinned(&self, digest: &str) -> String {
        format!("{}@{digest}", self.name())
    }

    /// The tag of a pinned image that came from another member. An engine learns a registry's digests only
    /// from the registry.
    pub fn copy_tag(&self) -> Option<String> {
        self.digest.map(|digest| format!("{}:sha256-{digest}", self.repository))
    }

    /// The reference for people, with the first digits of its digest unless they are its tag.
    pub fn short(&self) -> String {
        let digits = |digest: &str| digest.chars().take(SHORT_DIGITS).collect::<String>();
        self.digest.filter(|digest| self.tag != Some(digits(digest).as_str())).map_or_else(
            || self.name(),
            |digest| self.pinned(&format!("sha256:{}", digits(digest))),
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageBlob {
    pub sha256: String,
    pub bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_split_as_docker_does() {
        for (text, registry, repository, tag, digest) in [
            ("nginx", "docker.io", "nginx", None, None),
            ("library/nginx:1", "docker.io", "library/nginx", Some("1"), None),
            ("ghcr.io/a/b:1", "ghcr.io", "ghcr.io/a/b", Some("1"), None),
            ("localhost/a", "localhost", "localhost/a", None, None),
            ("reg:5000/a", "reg:5000", "reg:5000/a", None, None),
            ("reg:5000/a:1@sha256:0f", "reg:5000", "reg:5000/a", Some("1"), Some("0f")),
            ("a@sha256:0f", "docker.io", "a", None, Some("0f")),
        ] {
            let parsed = ImageReference::parse(text);
            assert_eq!(parsed, ImageReference { repository, tag, digest }, "{text}");
            assert_eq!(parsed.registry(), registry, "{text}");
        }
        let login = ImageReference::parse("reg.example:5000/a").login_secret();
        assert_eq!(login, "registry-reg-example-5000");
        assert_eq!(
            ImageReference::parse("reg-example:5000/a").login_secret(),
            "registry-reg--example-5000"
        );
        assert_eq!(
            ImageReference::parse("docker.io/library/nginx:1").familiar_repository(),
            "nginx"
        );
    }

    #[test]
    fn pinned_reference_keeps_its_tag_and_is_shortened_for_people() {
        let pinned = ImageReference::parse("nginx:1.27").pinned("sha256:0123456789abcdef");
        assert_eq!(pinned, "nginx:1.27@sha256:0123456789abcdef");
        let parsed = ImageReference::parse(&pinned);
        assert_eq!(parsed.short(), "nginx:1.27@sha256:0123456789ab");
        let built = ImageReference::parse("web:0123456789ab@sha256:0123456789abcdef");
        assert_eq!(built.short(), "web:0123456789ab");
        assert_eq!(parsed.copy_tag().as_deref(), Some("nginx:sha256-0123456789abcdef"));
    }
}
