//! Decides on which members `raptor exec` runs a command.

use raptor_machines::config::error::most_similar_name;
use raptor_model::Selector;

use crate::apps::current::is_deployed;
use crate::connect::agent::Connection;
use crate::connect::login::{check_agent_runs_as, find_member, split_user};
use crate::error::CommandError;

/// Returns whether the first of `words` names members, as opposed to being the command.
///
/// An ambiguous word is rejected, because a mistyped member would run as a command on all members.
fn starts_with_member(
    words: &[String],
    members: &[&str],
    is_service: impl Fn(&str) -> bool,
) -> Result<bool, CommandError> {
    let Some((first, rest)) = words.split_first() else { return Ok(false) };
    let start = first.split_whitespace().next().unwrap_or_default().to_ascii_lowercase();
    let similar_member =
        members.iter().find(|name| **name == start.trim_end_matches(".raptor") && *name != first);
    if similar_member.is_none()
        && (first.starts_with(['.', '/']) || first.contains(char::is_whitespace))
    {
        return Ok(false);
    }

    let next = rest.first().map(String::as_str);
    let unclear = |what: &str, remedy: String| {
        let hint =
            format!("{remedy}; to run a command with this name, use `raptor exec -- {first} ...`");
        Err(CommandError::usage(format!("{first:?} {what}, so nothing was run")).with_hint(hint))
    };
    if first.starts_with('-') {
        let remedy = "use `raptor service exec APP/SERVICE CMD` for the equivalent of `docker exec`, or `raptor \
             ssh NODE` for a terminal";
        return unclear("is not an option of this command", remedy.to_owned());
    }
    if let Some(name) = similar_member {
        return unclear(
            "looks like the start of a member's name",
            format!("write `raptor exec {name} CMD`"),
        );
    }

    let is_member = members.contains(&first.as_str());
    if !is_member && (first.contains('/') || (next.is_some() && is_service(first))) {
        let remedy =
            format!("use `raptor service exec {first} CMD` to run a command in the service");
        return unclear("looks like a service", remedy);
    }
    if is_member || first.contains(['@', ',']) || next == Some("--") {
        if next.is_none_or(|next| next.starts_with('-') && (next != "--" || rest.len() == 1)) {
            let remedy = format!("write `raptor exec [OPTIONS] {first} CMD`");
            return unclear("names a member, but no command follows", remedy);
        }
        let mut listed = words.iter().take_while(|word| *word != "--");
        let count = listed.clone().count();
        if (2..words.len()).contains(&count) && listed.all(|word| members.contains(&word.as_str()))
        {
            let remedy = format!("write `raptor exec --on {} -- CMD`", words[..count].join(","));
            return unclear("is followed by another member", remedy);
        }
        return Ok(true);
    }
    match most_similar_name(first, members.iter().copied()) {
        Some(name) if next.is_some_and(|next| !next.starts_with('-')) => {
            unclear("is not a member", format!("the closest match is {name}"))
        }
        _ => Ok(false),
    }
}

/// Splits `words` into the members to run on and the command. `on` is the selector of `--on`.
///
/// # Errors
///
/// Fails if the first word could be a mistyped member or a service, or if `on` names members too.
pub async fn split_targets_and_command(
    connection: &Connection,
    on: Option<Selector>,
    words: Vec<String>,
) -> Result<(Selector, Vec<String>), CommandError> {
    let client = &connection.client;
    let members = client.members().await?;
    let apps = client.app_sections().await?.deployed_apps();
    let mut names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    // A member's id counts as a name.
    if let Some(first) = words.first()
        && find_member(&members, first).is_ok()
    {
        names.push(first);
    }

    let is_service = |word: &str| {
        on.is_none()
            && apps
                .iter()
                .any(|(app, record)| app == word || is_deployed(Some(record), &word.into()))
    };
    if !starts_with_member(&words, &names, is_service)? {
        return Ok((on.unwrap_or_default(), words));
    }
    let first = &words[0];
    if on.is_some() {
        return Err(CommandError::usage(format!("both --on and {first:?} name members"))
            .with_hint("name them all in --on, and put `--` before the command"));
    }

    let mut chosen = Vec::new();
    for (user, name) in first.split(',').map(split_user) {
        let name = find_member(&members, name)?.name.as_str();
        check_agent_runs_as(client, name, user).await?;
        chosen.push(name);
    }
    let on = chosen
        .join(",")
        .parse::<Selector>()
        .map_err(|error| CommandError::usage(error.to_string()))?;

    let command_start = if words.get(1).is_some_and(|word| word == "--") { 2 } else { 1 };
    Ok((on, words[command_start..].to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_word_runs_everywhere_only_if_it_is_certainly_a_program() {
        let check = |line: &str| {
            let words: Vec<String> = line.split(' ').map(|word| word.replace('_', " ")).collect();
            starts_with_member(&words, &["web-1", "db", "date"], |word| word == "nginx").ok()
        };
        for line in ["web-1 uptime", "db -- ls -l", "ann@db id", "db,web-1 id", "gone -- id"] {
            assert_eq!(check(line), Some(true), "{line}");
        }
        // A program may have the name of a member.
        for line in ["db date", "db date -u", "db git log -- x"] {
            assert_eq!(check(line), Some(true), "{line}");
        }
        for line in ["uname -a", "df -h", "cat x", "/bin/date", "mail_a@b", "git log -- x", "nginx"]
        {
            assert_eq!(check(line), Some(false), "{line}");
        }
        for line in ["web-1_id;_id", "WEB-1 id", "db.raptor id", "web-1 db -- id"] {
            assert_eq!(check(line), None, "{line}");
        }
        for line in ["date", "date -u", "db --", "web-2 id", "shop/web sh", "nginx sh"] {
            assert_eq!(check(line), None, "{line}");
        }
    }
}
