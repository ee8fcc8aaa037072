//! Finds the member that a user has named.

use raptor_model::{Member, Selectable as _};

use crate::AgentError;

/// Finds the member that has `word` as its name, its address, its id, or a unique prefix of its id.
///
/// # Errors
///
/// Fails with [`AgentError::Conflict`] if several members match. Fails with
/// [`AgentError::NotFound`] if none matches; the message then suggests a similar name.
pub fn find_member<'a>(members: &'a [Member], word: &str) -> Result<&'a Member, AgentError> {
    if let Some(member) = members.iter().find(|member| member.name.as_str() == word) {
        return Ok(member);
    }

    let matching: Vec<&Member> = members
        .iter()
        .filter(|member| {
            !word.is_empty()
                && (member.address.to_string() == word
                    || member.ipv4.is_some_and(|address| address.to_string() == word)
                    || member.attribute("id").is_some_and(|id| id.starts_with(word)))
        })
        .collect();

    match matching.as_slice() {
        [member] => Ok(member),
        [] => Err(AgentError::NotFound(unknown_member_message(members, word))),
        several => {
            let names: Vec<&str> = several.iter().map(|member| member.name.as_str()).collect();
            Err(AgentError::Conflict(format!(
                "{word:?} matches several members: {}",
                names.join(", ")
            )))
        }
    }
}

/// Returns the error message for a `word` that matches no member. The message suggests the most
/// similar name.
fn unknown_member_message(members: &[Member], word: &str) -> String {
    /// The minimum Jaro-Winkler similarity of a suggested name.
    const SIMILARITY_MIN: f64 = 0.75;
    let nearest = members
        .iter()
        .map(|member| (strsim::jaro_winkler(member.name.as_str(), word), member))
        .filter(|(similarity, _)| *similarity >= SIMILARITY_MIN)
        .max_by(|left, right| left.0.total_cmp(&right.0));
    match nearest {
        Some((_, member)) => {
            format!("no member {word:?}; did you mean {:?}?", member.name.as_str())
        }
        None => format!("no member {word:?}"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raptor_model::identity::testing::key;
    use raptor_model::{Name, Role, Timestamp};
    use raptor_planner::member_overview::{AdmittedMember, ObservedMember, build_member_row};

    use super::*;

    fn members(names: &[&str]) -> Vec<Member> {
        let dc: Name = "default".parse().unwrap();
        names
            .iter()
            .zip(0..)
            .map(|(name, number)| {
                let admitted = AdmittedMember {
                    role: Role::Full,
                    name: name.parse().unwrap(),
                    endpoints: Vec::new(),
                    added_at: Timestamp::default(),
                };
                build_member_row(
                    key(number).node_id(),
                    &dc,
                    &admitted,
                    &ObservedMember::default(),
                    &BTreeMap::new(),
                )
            })
            .collect()
    }

    #[test]
    fn members_are_found_by_name_id_prefix_and_address() {
        let members = members(&["web-1", "web-2"]);
        for word in [
            "web-1".to_owned(),
            members[0].id.to_string(),
            members[0].id.to_string()[..20].to_owned(),
            members[0].address.to_string(),
        ] {
            assert_eq!(find_member(&members, &word).unwrap().name.as_str(), "web-1", "{word}");
        }
        let error = find_member(&members, "wbe-1").unwrap_err();
        assert!(error.to_string().contains("did you mean"), "{error}");
        assert_eq!(find_member(&members, "xyz").unwrap_err().to_string(), "no member \"xyz\"");
        assert!(find_member(&members, "").is_err());
    }
}
