//! Tests the encryption of secrets, and its compatibility with files from the `age` tool.

use std::collections::BTreeSet;

use data_encoding::BASE64;
use proptest::prelude::*;
use raptor_model::Timestamp;
use raptor_model::identity::testing::key;

use crate::secrets::{self, AgeIdentity, AgeRecipient, Decryptor, SealError, age};

/// A key file from age 1.1.1. `AGE_HELLO` is encrypted for this key, and `AGE_EMPTY` for this key
/// and another.
const AGE_KEY: &str = "# created: 2026-11-21T17:42:06Z
# public key: age16kzwh4mp4n3efxl0nc58txhuxpef6asv5w02eu0uxf68e96hkdgsy5sjjj
AGE-SECRET-KEY-1NV5UFRNEFX32MQJGES6VD8WN4UFTAUDNY403UP58W0DYEZTZ7J9SCY3W4Y
";
const AGE_PUBLIC: &str = "age16kzwh4mp4n3efxl0nc58txhuxpef6asv5w02eu0uxf68e96hkdgsy5sjjj";
const AGE_HELLO: &str = "YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBPcWpYb09aNCtxWlkxamlocUNpNEN0cjJaOVhUcTBac29IR0VSZXkwV0VVCkRsNW1VQ1JtMWRMV2RMVG9YYXQzU3BXZ3l2QjlJTmFqallOSVg5M1dQQXMKLS0tIFE1SGZNQ0ZreXhIN2JlYmIvd2liRXJ2S2V1aHFtMTdjZ09QRDZQcnF5R2MKeGdH0YAXAUXak/aV7BN/FioZ8O0YgJSt7qVSi1CUuKBRfzsmJg==";
const AGE_EMPTY: &str = "YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBlNHNWZEsvODBLV3d5U1YwcVpQWEhrRUoyQXQ1ZzdIeVNSRW5yZTkrdFNzCmRIVm9kSndtc1hsNC9sR0V5V3Q5MW5yb00waE53b3gwdlFJVXlqWUpLNncKLT4gWDI1NTE5IGNqdHZacWNFYVNHczFxM1pGb3BGZHVkZEhmUllITHVzZTdheEhKdWVmRDQKMnZld2VzVEpxeEpMczhoOGtGdG8yakc3a0JMRW5nVVRyMXdOTjhsc0RoawotLS0gb2psS25jMTZ5MEFpODNBbXBpWHQvRXdsS05yQWhkU3QvVHRjYUdTbjg5TQoisnQtN65neGys6tAzvLUjGKBcHJ2VejxtkJIk4bGl9Q==";

/// The size of one encrypted chunk of a payload, in bytes.
const CHUNK_SIZE: usize = 64 * 1024 + 16;

fn identity(number: u8) -> AgeIdentity {
    AgeIdentity::from_seed(&[number; 32])
}

#[test]
fn files_encrypted_by_age_are_decrypted() {
    let identity = AgeIdentity::parse_key_file(AGE_KEY).unwrap();
    assert_eq!(identity.recipient().to_string(), AGE_PUBLIC);
    assert_eq!(AGE_PUBLIC.parse::<AgeRecipient>().unwrap(), identity.recipient());
    assert!(AGE_KEY.contains(identity.to_text().as_str()));
    let keys = [identity];
    let open = |text: &str| age::open(&BASE64.decode(text.as_bytes()).unwrap(), &keys).unwrap();
    assert_eq!(open(AGE_HELLO).as_slice(), b"hello");
    assert!(open(AGE_EMPTY).is_empty());
}

#[test]
fn malformed_age_keys_are_rejected() {
    let secret = AGE_KEY.lines().last().unwrap();
    for text in [
        "",
        "age1",
        &AGE_PUBLIC.to_ascii_uppercase()[..40],
        &AGE_PUBLIC.replace("sjjj", "sjjq"),
        &AGE_PUBLIC.replacen("age1", "Age1", 1),
        secret,
    ] {
        assert!(text.parse::<AgeRecipient>().is_err(), "{text}");
    }
    for text in ["", "# nothing", AGE_PUBLIC, &secret[..60], &format!("{secret}\n{secret}")] {
        assert!(AgeIdentity::parse_key_file(text).is_err(), "{text}");
    }
    assert!(!format!("{:?}", identity(1)).contains("SECRET"));
}

#[test]
fn only_recipients_can_decrypt_a_file() {
    let to = [identity(1).recipient(), identity(2).recipient()];
    for length in [0, 1, 65_535, 65_536, 65_537, 131_072] {
        let text = vec![7u8; length];
        let file = age::seal(&text, &to, &[3; 32]).unwrap();
        for number in [1, 2] {
            assert_eq!(*age::open(&file, &[identity(number)]).unwrap(), text, "{length}");
        }
        assert_eq!(age::open(&file, &[identity(3)]), Err(SealError::WrongKey));
        assert_eq!(age::open(&file, &[]), Err(SealError::WrongKey));
    }
    assert_eq!(age::seal(b"x", &[], &[1; 32]), Err(SealError::NoRecipient));
}

#[test]
fn member_key_encrypts_and_decrypts_a_file() {
    let file = age::seal(b"x", &[AgeRecipient::of(key(1).node_id())], &[1; 32]).unwrap();
    assert_eq!(age::open(&file, &[AgeIdentity::of(&key(1))]).unwrap().as_slice(), b"x");
    assert!(age::open(&file, &[AgeIdentity::of(&key(2))]).is_err());
}

#[test]
fn each_seed_and_recipient_gives_different_encrypted_bytes() {
    let to = [identity(1).recipient(), identity(1).recipient()];
    let files = [[1; 32], [2; 32]].map(|seed| age::seal(b"x", &to, &seed).unwrap());
    assert_ne!(files[0], files[1]);
    let text = String::from_utf8_lossy(&files[0]).into_owned();
    let stanzas: BTreeSet<&str> = text.lines().filter(|line| line.starts_with("-> ")).collect();
    assert_eq!(stanzas.len(), 2);
}

#[test]
fn adding_a_stanza_of_another_kind_breaks_the_mac() {
    let file = age::seal(b"x", &[identity(1).recipient()], &[1; 32]).unwrap();
    let at = file.windows(3).position(|bytes| bytes == b"-> ").unwrap();
    let with = [&file[..at], b"-> grease a b c\nAAAA\n", &file[at..]].concat();
    assert_eq!(age::open(&with, &[identity(1)]), Err(SealError::Altered));
}

#[test]
fn altered_and_truncated_encrypted_files_are_rejected() {
    let text: Vec<u8> = (0..200).collect();
    let file = age::seal(&text, &[identity(1).recipient()], &[1; 32]).unwrap();
    for position in 0..file.len() {
        for bit in [0x01, 0x20, 0x80] {
            let mut altered = file.clone();
            altered[position] ^= bit;
            assert!(age::open(&altered, &[identity(1)]).is_err(), "byte {position} ^ {bit}");
        }
        assert!(age::open(&file[..position], &[identity(1)]).is_err(), "cut at {position}");
    }
    let mut longer = file;
    longer.push(0);
    assert!(age::open(&longer, &[identity(1)]).is_err());
}

#[test]
fn encrypted_chunks_cannot_be_removed_or_swapped() {
    let text: Vec<u8> = (0..200_000u32).map(|number| number.to_le_bytes()[0]).collect();
    let file = age::seal(&text, &[identity(1).recipient()], &[1; 32]).unwrap();
    let end = file.len();
    let last = end - (200_000 - 3 * 65_536) - 16;
    let cut = &file[..last];
    assert!(age::open(cut, &[identity(1)]).is_err(), "the last chunk is missing");
    let first = last - 3 * CHUNK_SIZE;
    let mut exchanged = file.clone();
    exchanged[first..first + 2 * CHUNK_SIZE].rotate_left(CHUNK_SIZE);
    assert!(age::open(&exchanged, &[identity(1)]).is_err(), "two chunks were swapped");
}

#[test]
fn secret_is_decrypted_only_by_its_readers_and_the_recovery_key() {
    let recovery = identity(9);
    let recipients = [key(1).node_id(), key(2).node_id()];
    let sealed = |text: &str| {
        let to = [recovery.recipient()];
        secrets::seal(text, recipients, &to, Timestamp::from_millis(1), &[4; 32]).unwrap()
    };
    let mut value = sealed("s3cret\n");
    assert!(!serde_json::to_string(&value).unwrap().contains("s3cret"));
    for opener in [
        Decryptor::member(&key(1)),
        Decryptor::member(&key(2)),
        Decryptor::Recovery(recovery.clone()),
    ] {
        assert_eq!(opener.open(&value).unwrap().as_str(), "s3cret\n");
    }
    assert_eq!(Decryptor::member(&key(3)).open(&value), Err(SealError::WrongKey));
    // Any recipient can give a new member access to the value's key.
    let value_key = Decryptor::member(&key(1)).decrypt_value_key(&value).unwrap();
    let newcomer = key(3).node_id();
    let sealed = secrets::seal_key(&value_key, AgeRecipient::of(newcomer), &[5; 32]).unwrap();
    value.keys.insert(newcomer, sealed);
    assert_eq!(Decryptor::member(&key(3)).open(&value).unwrap().as_str(), "s3cret\n");
    // Copying another member's encrypted key under one's own id gives no access.
    let stolen = value.keys[&key(1).node_id()].clone();
    value.keys.insert(key(4).node_id(), stolen);
    assert_eq!(Decryptor::member(&key(4)).open(&value), Err(SealError::WrongKey));
    let nobody = secrets::seal("x", [], &[], Timestamp::default(), &[6; 32]);
    assert_eq!(nobody, Err(SealError::NoRecipient));
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        let _ = age::open(&bytes, &[identity(1)]);
        let text = String::from_utf8_lossy(&bytes);
        let _ = text.parse::<AgeRecipient>();
        let _ = AgeIdentity::parse_key_file(&text);
        let with_head = [b"age-encryption.org/v1\n-> X25519 ".as_slice(), &bytes].concat();
        let _ = age::open(&with_head, &[identity(1)]);
    }
}
