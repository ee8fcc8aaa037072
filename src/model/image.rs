//! References to container images: `[REGISTRY/]NAME[:TAG][@sha256:DIGEST]`.

use serde::{Deserialize, Serialize};

const DOCKER_HUB: &str = "docker.io";

/// The prefix of the name of a secret that holds the login for a registry.
const LOGIN_PREFIX: &str = "registry-";

/// The number of digits of a digest that are shown to users.
const SHORT_DIGITS: usize = 12;

/// A parsed reference to a container image, such as `ghcr.io/acme/web:1.2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageReference<'a> {
    /// The image's name, including the registry if the reference names one.
    pub repository: &'a str,
    /// The tag, such as `1.2`, or `None` if the reference has none.
    pub tag: Option<&'a str>,
    /// The hexadecimal digits of the registry's digest, or of the image's id if no registry has the
    /// image.
    pub digest: Option<&'a str>,
}

impl<'a> ImageReference<'a> {
    /// Splits `text` into repository, tag and digest, without validating the parts.
    pub fn parse(text: &'a str) -> Self {
        let (name, digest) = match text.split_once("@sha256:") {
            Some((name, digest)) => (name, Some(digest)),
            None => (text, None),
        };
        match name.rsplit_once(':') {
            // A colon that is followed by a slash introduces the registry's port, not a tag.
            Some((repository, tag)) if !tag.contains('/') => {
                Self { repository, tag: Some(tag), digest }
            }
            _ => Self { repository: name, tag: None, digest },
        }
    }

    /// Returns whether `text` has only the characters of a reference, and cannot be mistaken for an
    /// option of `docker`. The engine checks the rest of the grammar.
    pub fn has_valid_characters(text: &str) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:@[]".contains(&byte);
        // The registry may be an IPv6 address in brackets.
        text.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '[')
            && text.bytes().all(is_allowed)
    }

    /// Returns the host of the registry by Docker's rules. The default is `docker.io`.
    pub fn registry(&self) -> &'a str {
        match self.repository.split_once('/') {
            Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
            _ => DOCKER_HUB,
        }
    }

    /// Returns the name of the secret that holds `USER:PASSWORD` for the image's registry.
    ///
    /// Each `-` in the host name is doubled. Otherwise the owner of `hub-example.org` would receive
    /// the login for `hub.example.org`.
    pub fn login_secret(&self) -> String {
        let sanitise = |character: char| {
            if character.is_ascii_alphanumeric() { character.to_ascii_lowercase() } else { '-' }
        };
        let registry: String = self.registry().replace('-', "--").chars().map(sanitise).collect();
        format!("{LOGIN_PREFIX}{registry}")
    }

    /// Returns the repository as Docker displays it, without the prefixes `docker.io/` and
    /// `library/`.
    pub fn familiar_repository(&self) -> &'a str {
        let prefix = "docker.io/";
        let name = self.repository.strip_prefix(prefix).unwrap_or(self.repository);
        name.strip_prefix("library/").unwrap_or(name)
    }

    /// Returns the reference without its digest, such as `nginx:1.27`.
    pub fn without_digest(&self) -> String {
        match self.tag {
            Some(tag) => format!("{}:{tag}", self.repository),
            None => self.repository.to_owned(),
        }
    }

    /// Returns the reference pinned to `digest`, which must have the form `sha256:DIGITS`.
    pub fn pinned(&self, digest: &str) -> String {
        format!("{}@{digest}", self.without_digest())
    }

    /// Returns the local tag for a pinned image that was copied from another member, or `None` if
    /// there is no digest.
    ///
    /// The copy needs a tag, because Docker knows an image's digest only if it pulled the image
    /// from the registry.
    pub fn tag_for_copied_image(&self) -> Option<String> {
        self.digest.map(|digest| format!("{}:sha256-{digest}", self.repository))
    }

    /// Formats the reference for users. The digest is shortened, and omitted if the tag already
    /// shows it.
    pub fn short(&self) -> String {
        let Some(digest) = self.digest else { return self.without_digest() };

        let digits: String = digest.chars().take(SHORT_DIGITS).collect();
        if self.tag == Some(digits.as_str()) {
            return self.without_digest();
        }
        self.pinned(&format!("sha256:{digits}"))
    }
}

/// One file of a container image, such as a layer, identified by its hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageBlob {
    /// The SHA-256 of the content, in hexadecimal.
    pub sha256: String,
    /// The size of the content, in bytes.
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
        assert_eq!(parsed.tag_for_copied_image().as_deref(), Some("nginx:sha256-0123456789abcdef"));
    }
}
