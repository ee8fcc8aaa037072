//! Names for machines without one.

use std::collections::BTreeSet;
use std::fmt::Display;

use raptor_model::Name;

/// Longest stem: a DNS label has 63 characters, less `-` and the digits of any number of machines.
const STEM_LENGTH_MAX: usize = 52;

/// `STEM-SUFFIX`. The stem comes from a valid name, so the result is valid.
pub(super) fn with_suffix(stem: &str, suffix: &impl Display) -> Name {
    let stem: String = stem.chars().take(STEM_LENGTH_MAX).collect();
    Name::from_hostname(&format!("{stem}-{suffix}"))
}

/// The lowest free name of `STEM-1`, `STEM-2`, ...; adds it to `taken`.
pub(super) fn next_free(stem: &str, taken: &mut BTreeSet<Name>) -> Name {
    let mut number = 1u64;
    loop {
        let name = with_suffix(stem, &number);
        if taken.insert(name.clone()) {
            return name;
        }
        number += 1;
    }
}
