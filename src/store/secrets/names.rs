//! Names the secrets that a deploy stores.

use std::collections::BTreeMap;

use raptor_model::Name;

use crate::secrets::AppKey;

/// The size in bytes of the id of an encrypted value, and of the id at the end of a secret's name.
pub const SECRET_ID_SIZE: usize = 8;

/// How many of the 63 characters of a secret's name remain for the part before the id.
const SECRET_STEM_LENGTH_MAX: usize = 46;

/// Returns `STEM-ID`, the name of a secret that a deploy stores. A long `stem` is truncated.
pub fn secret_name_with_id(stem: &str, id: &str) -> Name {
    let stem: String = stem.replace('.', "-").chars().take(SECRET_STEM_LENGTH_MAX).collect();
    Name::from_hostname(&format!("{stem}-{id}"))
}

/// Returns the name under which a deploy stores `value` for the Compose secret `stem`. `stored`
/// maps the names of the app's existing secrets to their values.
///
/// The name ends with a keyed hash of the value. Concurrent deploys therefore never write different
/// values to one name, and the revision that wins the merge finds its own values.
pub fn compose_secret_name(
    key: &AppKey,
    stem: &str,
    value: &str,
    stored: &BTreeMap<&str, &str>,
) -> Name {
    // An unchanged value keeps its name even if the key has changed, so that its tasks keep
    // running.
    for (known_name, known_value) in stored {
        let Some((_, id)) = known_name.rsplit_once('-') else { continue };
        let name = secret_name_with_id(stem, id);
        if name.as_str() == *known_name && *known_value == value {
            return name;
        }
    }

    // `secret rotate` may have put another value under the name, and a rollback needs that value.
    let mut key = key.derive("compose secret");
    loop {
        let id = key
            .derive(secret_name_with_id(stem, "").as_str())
            .keyed_hash::<SECRET_ID_SIZE>(value.as_bytes());
        let name = secret_name_with_id(stem, &id);
        if !stored.contains_key(name.as_str()) {
            return name;
        }
        key = key.derive("next name");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compose_secret_keeps_its_name_exactly_as_long_as_its_value() {
        let old_key = AppKey::new(b"old", &"shop".into());
        let new_key = AppKey::new(b"new", &"shop".into());
        for stem in ["shop-password".to_owned(), "x".repeat(63)] {
            let first = compose_secret_name(&old_key, &stem, "one", &BTreeMap::new());
            assert_ne!(compose_secret_name(&old_key, &stem, "two", &BTreeMap::new()), first);

            let stored = BTreeMap::from([(first.as_str(), "one")]);
            assert_eq!(compose_secret_name(&new_key, &stem, "one", &stored), first);
            assert_ne!(compose_secret_name(&old_key, "shop", "one", &stored), first);

            let rotated = BTreeMap::from([(first.as_str(), "two")]);
            assert_ne!(compose_secret_name(&old_key, &stem, "one", &rotated), first);
        }
    }
}
