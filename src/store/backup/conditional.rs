//! Conditional writes, which let a bucket decide between two members that cannot reach each other.

use async_trait::async_trait;
use futures_util::future::join_all;

use crate::backup::BackupTargetError;

/// How many writes with the same condition [`honours_conditions`] sends at once.
const RACERS: usize = 4;

/// The content of an object, and the `ETag` that identifies this version of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned {
    /// The content.
    pub bytes: Vec<u8>,
    /// The `ETag`. It usually is a hash of the content, so no two writes may have the same content.
    pub version: String,
}

/// A store that can be asked to write an object only if it has not changed.
#[async_trait]
pub trait ConditionalStore: Send + Sync {
    /// Reads the object `name`. Returns `None` if it does not exist.
    async fn read(&self, name: &str) -> Result<Option<Versioned>, BackupTargetError>;

    /// Writes the object `name` if it still has `version`, or if it does not exist and `version` is
    /// `None`. Returns whether the store has confirmed the write.
    ///
    /// After `false` or an error, the write may still have happened, because requests are repeated.
    async fn write_if(
        &self,
        name: &str,
        version: Option<&str>,
        bytes: Vec<u8>,
    ) -> Result<bool, BackupTargetError>;
}

/// Tests on the object `name` whether `store` rejects writes whose condition does not hold. Several
/// compatible stores accept the headers and ignore them. `nonce` must differ for each call.
///
/// # Errors
///
/// Fails if a request fails, or if the store rejects a write whose condition holds.
pub async fn honours_conditions(
    store: &dyn ConditionalStore,
    name: &str,
    nonce: &str,
) -> Result<bool, BackupTargetError> {
    let write = async |version: Option<&str>, step: usize| {
        store.write_if(name, version, format!("{nonce} {step}").into_bytes()).await
    };
    let version = async || Ok(store.read(name).await?.map(|object| object.version));
    let rejected = || {
        BackupTargetError::new(name, "test conditional writes", "the store rejects a valid write")
    };

    if !write(version().await?.as_deref(), 0).await? {
        return Err(rejected());
    }
    if write(None, 1).await? {
        return Ok(false);
    }

    let current = version().await?;
    let race = join_all((0..RACERS).map(|racer| write(current.as_deref(), 2 + racer))).await;
    // A store may respond to the losers with an error, for example to limit the rate of writes.
    match race.iter().filter(|result| matches!(result, Ok(true))).count() {
        0 => Err(race.into_iter().find_map(Result::err).unwrap_or_else(rejected)),
        1 => Ok(!write(current.as_deref(), 2 + RACERS).await?),
        _ => Ok(false),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Flaw {
        IgnoresIfNoneMatch,
        IgnoresIfMatch,
        ChecksBeforeItWrites,
        RejectsEverything,
    }

    struct Store(Mutex<Option<Vec<u8>>>, Option<Flaw>);

    #[async_trait]
    impl ConditionalStore for Store {
        async fn read(&self, _: &str) -> Result<Option<Versioned>, BackupTargetError> {
            let bytes = self.0.lock().unwrap().clone();
            Ok(bytes.map(|bytes| Versioned { version: format!("{bytes:?}"), bytes }))
        }

        async fn write_if(
            &self,
            name: &str,
            version: Option<&str>,
            bytes: Vec<u8>,
        ) -> Result<bool, BackupTargetError> {
            let holds = self.read(name).await?.map(|object| object.version).as_deref() == version;
            let accepts = match self.1 {
                Some(Flaw::IgnoresIfNoneMatch) => holds || version.is_none(),
                Some(Flaw::IgnoresIfMatch) => holds || version.is_some(),
                Some(Flaw::RejectsEverything) => false,
                Some(Flaw::ChecksBeforeItWrites) => {
                    tokio::task::yield_now().await;
                    holds
                }
                None => holds,
            };
            if accepts {
                *self.0.lock().unwrap() = Some(bytes);
            }
            Ok(accepts)
        }
    }

    #[tokio::test]
    async fn only_a_store_with_atomic_conditions_passes() {
        for (flaw, expected) in [
            (None, Some(true)),
            (Some(Flaw::IgnoresIfNoneMatch), Some(false)),
            (Some(Flaw::IgnoresIfMatch), Some(false)),
            (Some(Flaw::ChecksBeforeItWrites), Some(false)),
            (Some(Flaw::RejectsEverything), None),
        ] {
            let store = Store(Mutex::default(), flaw);
            for nonce in ["first", "second"] {
                let result = honours_conditions(&store, "test", nonce).await;
                assert_eq!(result.ok(), expected, "{flaw:?}, {nonce}");
            }
        }
    }
}
