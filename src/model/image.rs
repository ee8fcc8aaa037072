//! References to container images: `[REGISTRY/]NAME[:TAG][@sha256:DIGEST]`.
//!
//! An image that no registry has is pinned to its *identity* instead, as `NAME[:TAG]@content:HASH`.
//! The identity is a hash of the image's content that is the same in every engine. Only raptor
//! understands such a reference.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

const DOCKER_HUB: &str = "docker.io";

/// The prefix of the name of a secret that holds the login for a registry.
const LOGIN_PREFIX: &str = "registry-";

const DIGEST_SEPARATOR: &str = "@sha256:";
const IDENTITY_SEPARATOR: &str = "@content:";

/// The start of the tag that an engine stores a copied image under.
const COPY_TAG_PREFIX: &str = "sha256-";

/// The number of digits of a digest that are shown to users.
const SHORT_DIGITS: usize = 12;

/// A parsed reference to a container image, such as `ghcr.io/acme/web:1.2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageReference<'a> {
    /// The image's name, including the registry if the reference names one.
    pub repository: &'a str,
    /// The tag, such as `1.2`, or `None` if the reference has none.
    pub tag: Option<&'a str>,
    /// The hexadecimal digits of the registry's digest, or of the image's identity. Stored
    /// revisions may also have an engine's image id here.
    pub digest: Option<&'a str>,
    is_identity: bool,
}

impl<'a> ImageReference<'a> {
    /// Splits `text` into repository, tag and digest, without validating the parts.
    pub fn parse(text: &'a str) -> Self {
        let is_identity = text.contains(IDENTITY_SEPARATOR);
        let separator = if is_identity { IDENTITY_SEPARATOR } else { DIGEST_SEPARATOR };
        let (name, digest) = match text.split_once(separator) {
            Some((name, digest)) => (name, Some(digest)),
            None => (text, None),
        };
        match name.rsplit_once(':') {
            // A colon that is followed by a slash introduces the registry's port, not a tag.
            Some((repository, tag)) if !tag.contains('/') => {
                Self { repository, tag: Some(tag), digest, is_identity }
            }
            _ => Self { repository: name, tag: None, digest, is_identity },
        }
    }

    /// Returns the identity that the image must have, if the reference is pinned to an identity.
    pub fn identity(&self) -> Option<&'a str> {
        self.digest.filter(|_| self.is_identity)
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

    /// Returns the reference without its digest, and with the tag `latest` if it has no tag. Some
    /// Docker commands take a name without a tag to mean all its tags.
    pub fn with_explicit_tag(&self) -> String {
        format!("{}:{}", self.repository, self.tag.unwrap_or("latest"))
    }

    /// Returns the reference pinned to the hexadecimal `identity` of an image.
    pub fn pinned_to_identity(&self, identity: &str) -> String {
        format!("{}{IDENTITY_SEPARATOR}{identity}", self.without_digest())
    }

    /// Returns the name of a built image: its repository, with the first digits of `hash` as the
    /// tag.
    pub fn with_content_tag(&self, hash: &str) -> String {
        let digits: String = hash.chars().take(SHORT_DIGITS).collect();
        format!("{}:{digits}", self.repository)
    }

    /// Returns the digits of the digest or identity, which the reference has either as its pin or
    /// in a [tag for a copy](Self::tag_for_copied_image).
    pub fn digest_or_copied_digest(&self) -> Option<&'a str> {
        self.digest.or_else(|| self.tag?.strip_prefix(COPY_TAG_PREFIX))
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
        self.digest.map(|digest| format!("{}:{COPY_TAG_PREFIX}{digest}", self.repository))
    }

    /// Formats the reference for users. The digest is shortened, and omitted if the tag already
    /// shows it.
    pub fn short(&self) -> String {
        let Some(digest) = self.digest else { return self.without_digest() };

        let digits: String = digest.chars().take(SHORT_DIGITS).collect();
        if self.tag == Some(digits.as_str()) {
            return self.without_digest();
        }
        if self.is_identity {
            return self.pinned_to_identity(&digits);
        }
        self.pinned(&format!("sha256:{digits}"))
    }
}

/// What a service's image was built from. A deploy of the same inputs keeps the image, even if its
/// own build gives other bytes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BuildRecord {
    /// The image's name in the Compose file, or the name that raptor has derived from the service.
    pub name: String,
    /// The CPU architecture of the service's main image.
    pub architecture: String,
    /// The hash of the Dockerfile, the files that it reads and the build's options. `None` if the
    /// build also depends on something that raptor cannot see.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inputs: Option<String>,
    /// The identity and the registry digests of each base image that the building engine had, by
    /// the name in the Dockerfile.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub bases: BTreeMap<String, BTreeSet<String>>,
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
            assert_eq!(
                parsed,
                ImageReference { repository, tag, digest, is_identity: false },
                "{text}"
            );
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
    fn identity_is_told_from_the_digest_of_a_registry() {
        let pinned = ImageReference::parse("reg:5000/web").pinned_to_identity("0123456789abcdef");
        let parsed = ImageReference::parse(&pinned);
        assert_eq!(parsed.identity(), Some("0123456789abcdef"));
        assert_eq!(parsed.with_explicit_tag(), "reg:5000/web:latest");
        assert_eq!(parsed.short(), "reg:5000/web@content:0123456789ab");
        let copy = parsed.tag_for_copied_image().unwrap();
        assert_eq!(ImageReference::parse(&copy).digest_or_copied_digest(), parsed.digest);
        assert_eq!(ImageReference::parse("web@sha256:0f").identity(), None);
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
