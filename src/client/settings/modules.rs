//! Installs, lists and removes modules.

use std::path::{Path, PathBuf};
use std::process::Command;

use raptor_machines::config::module::find_modules;
use raptor_machines::config::{Home, InlineModule};
use raptor_model::FieldChange;
use raptor_planner::fields::settings;
use raptor_sys::task::spawn_blocking;
use serde::Serialize;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::configuration;
use crate::error::{CommandError, ErrorKind};
use crate::session::Session;
use crate::settings::source::ConfigSource;
use crate::settings::write::{self, ConfigEdit, ConfigWrite};

/// The location from which modules are installed.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ModuleSource {
    Directory(PathBuf),
    Git { url: String, revision: Option<String> },
}

/// Plans to install the modules at `module`, which is a directory, the name of a module in the home
/// directory, or a Git repository.
///
/// # Errors
///
/// Fails if there is no valid module at that place.
pub async fn install<'a>(
    session: &'a Session,
    module: &str,
) -> Result<ConfigWrite<'a>, CommandError> {
    let origin = resolve_source(module, &Home::new(&session.home))?;
    let modules = spawn_blocking(move || fetch(&origin)).await.map_err(|error| {
        CommandError::bug(format!("reading modules was interrupted: {error}"))
    })??;
    let source = ConfigSource::open(session).await?;
    let lines = plan_lines(&modules, &installed(session, &source)?);

    let mut names = Vec::new();
    let mut changes = Vec::new();
    for (name, inline) in &modules {
        // A dry run prints the plan, which has the same information.
        if !session.dry_run {
            session.note(&format!("{name}: {}", describe(inline)));
        }
        names.push(name.as_str());
        changes
            .push(FieldChange::Set { path: settings::modules().join(name), value: json!(inline) });
    }
    let note = format!("install {}", names.join(", "));
    write::plan_with_source(
        session,
        source,
        ConfigEdit { lines, ..ConfigEdit::new(changes, Some(note)) },
    )
}

/// Plans to remove an installed module.
///
/// # Errors
///
/// Fails if the module is not installed.
pub async fn remove<'a>(
    session: &'a Session,
    module: &str,
) -> Result<ConfigWrite<'a>, CommandError> {
    let source = ConfigSource::open(session).await?;
    let known = installed(session, &source)?;
    if !known.contains_key(module) {
        let names: Vec<&str> = known.keys().map(String::as_str).collect();
        let hint = match names.as_slice() {
            [] => "no modules are installed; bundled modules cannot be removed".to_owned(),
            names => format!("installed modules: {}", names.join(", ")),
        };
        return Err(
            CommandError::user(format!("no module {module:?} is installed")).with_hint(hint)
        );
    }
    let note = format!("remove module {module}");
    let change = FieldChange::Unset { path: settings::modules().join(module) };
    let lines = vec![format!("{note}\n")];
    let edit = ConfigEdit { lines, ..ConfigEdit::new(vec![change], Some(note)) };
    write::plan_with_source(session, source, edit)
}

/// Describes a packed module by its number of files, its digest and its Git revision.
fn describe(inline: &InlineModule) -> String {
    let files = match inline.files.len() {
        1 => "1 file".to_owned(),
        count => format!("{count} files"),
    };
    let revision = inline.revision.as_ref().map(|revision| format!(" at {revision}"));
    format!("{files}, sha256 {}{}", inline.sha256, revision.unwrap_or_default())
}

/// Returns one line of the plan for each module that is new or differs from the installed module.
fn plan_lines(
    modules: &[(String, InlineModule)],
    installed: &serde_json::Map<String, Value>,
) -> Vec<String> {
    let line = |(name, inline): &(String, InlineModule)| match installed.get(name) {
        Some(current) if *current == json!(inline) => None,
        Some(_) => Some(format!("replace {name}: {}\n", describe(inline))),
        None => Some(format!("install {name}: {}\n", describe(inline))),
    };
    modules.iter().filter_map(line).collect()
}

/// Returns the installed modules as JSON, by name.
fn installed(
    session: &Session,
    source: &ConfigSource,
) -> Result<serde_json::Map<String, Value>, CommandError> {
    let effective = configuration::load_merged_json(session, source.document.as_ref())?;
    let modules = settings::modules().value_in(&effective).and_then(Value::as_object).cloned();
    let mut modules = modules.unwrap_or_default();
    modules.retain(|name, _| !name.starts_with("_comment"));
    Ok(modules)
}

/// One installed module, as it is listed for the user.
#[derive(Debug, Serialize)]
pub struct ModuleRow {
    /// The kind of the module, such as `provisioning`.
    pub kind: Option<String>,
    /// The name of the module.
    pub name: String,
    /// The Git commit from which the module was installed, or `None` if it came from a directory.
    pub revision: Option<String>,
    /// The SHA-256 digest of the module's files.
    pub sha256: Option<String>,
    /// The directory or Git URL from which the module was installed.
    pub source: Option<String>,
}

/// Returns the installed modules.
///
/// # Errors
///
/// Fails like [`ConfigSource::open`].
pub async fn list(session: &Session) -> Result<Vec<ModuleRow>, CommandError> {
    let mut rows = Vec::new();
    for (name, module) in installed(session, &ConfigSource::open(session).await?)? {
        let [kind, revision, sha256, source] = ["kind", "revision", "sha256", "source"]
            .map(|key| module[key].as_str().map(str::to_owned));
        rows.push(ModuleRow { kind, name, revision, sha256, source });
    }
    Ok(rows)
}

/// Resolves `module` to an existing directory, a module in the home directory, or a Git repository.
fn resolve_source(module: &str, home: &Home) -> Result<ModuleSource, CommandError> {
    let is_url = module.contains("://") || module.starts_with("git@");
    let directory = Path::new(module);
    if !is_url && directory.is_dir() {
        return Ok(ModuleSource::Directory(directory.to_owned()));
    }
    for kind in ["provisioning", "compute_types"] {
        let directory = home.modules_directory().join(kind).join(module);
        if !module.contains('/') && !module.starts_with('.') && directory.is_dir() {
            return Ok(ModuleSource::Directory(directory));
        }
    }

    // Look for the revision after the last slash, because `git@host:path` has another `@`.
    let (prefix, name) = module.rsplit_once('/').unwrap_or(("", module));
    let (name, revision) = match name.split_once('@') {
        Some((name, revision)) => (name, Some(revision.to_owned())),
        None => (name, None),
    };
    let is_valid = |text: &str| !text.is_empty() && !text.starts_with('-');
    if !is_valid(name)
        || !is_valid(module)
        || revision.as_deref().is_some_and(|text| !is_valid(text))
    {
        return Err(CommandError::usage(format!("{module:?} is not a module name")));
    }

    if is_url {
        return Ok(ModuleSource::Git { url: format!("{prefix}/{name}"), revision });
    }
    if prefix.is_empty() || prefix.contains(['/', '.']) {
        let directory = home.modules_directory();
        return Err(CommandError::user(format!("there is no module {module:?}")).with_hint(
            format!(
                "use a directory, a name in {}, OWNER/REPOSITORY, or a git URL. Built-in modules such as \
                 docker need no installation: use them with `--server-type` or `--compute-type`",
                directory.display()
            ),
        ));
    }
    Ok(ModuleSource::Git { url: format!("https://github.com/{prefix}/{name}.git"), revision })
}

/// Fetches and packs the modules at `origin`.
fn fetch(origin: &ModuleSource) -> Result<Vec<(String, InlineModule)>, CommandError> {
    match origin {
        ModuleSource::Directory(directory) => {
            pack_modules(directory, &directory.display().to_string(), None)
        }
        ModuleSource::Git { url, revision } => {
            let (clone, commit) = clone_repository(url, revision.as_deref())?;
            pack_modules(clone.path(), &without_credentials(url), Some(&commit))
        }
    }
}

/// Packs the modules in `directory`, and returns each with its name. `source` and `revision` record
/// where they came from.
fn pack_modules(
    directory: &Path,
    source: &str,
    revision: Option<&str>,
) -> Result<Vec<(String, InlineModule)>, CommandError> {
    let found = find_modules(directory)
        .map_err(|error| CommandError::from_error_chain(ErrorKind::Config, &error))?;
    if found.is_empty() {
        return Err(CommandError::user(format!("there is no module in {source}")).with_hint(
            "a module is a directory with module.toml; a repository may have several in provisioning/ and \
             compute_types/",
        ));
    }
    let pack = |(name, kind, files)| {
        let packed = InlineModule::pack(kind, source, revision.map(str::to_owned), &files);
        let packed = packed.map_err(|error| CommandError::user(format!("{name}: {error}")))?;
        Ok((name, packed))
    };
    found.into_iter().map(pack).collect()
}

/// Removes the user name and password from `url`, so that it can be shown and stored.
fn without_credentials(url: &str) -> String {
    match url.split_once("://") {
        Some((scheme, rest)) => {
            let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
            let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
            format!("{scheme}://{host}/{path}")
        }
        None => url.to_owned(),
    }
}

/// Clones a repository into a temporary directory and checks out `revision`. Returns the directory
/// and the commit.
fn clone_repository(url: &str, revision: Option<&str>) -> Result<(TempDir, String), CommandError> {
    let directory = tempfile::tempdir().map_err(|error| {
        CommandError::file_operation("create", Path::new("a temporary directory"), &error)
    })?;
    let path = directory.path().display().to_string();
    // Run no hooks, neither the repository's nor the user's.
    let no_hooks = ["-c", "core.hooksPath=/dev/null", "-c", "protocol.ext.allow=never"];
    git(&[&no_hooks[..], &["clone", "--quiet", "--no-checkout", "--", url, &path]].concat(), url)?;

    let wanted = revision.unwrap_or("HEAD");
    let commit = [format!("refs/remotes/origin/{wanted}"), wanted.to_owned()]
        .iter()
        .find_map(|name| {
            let name = format!("{name}^{{commit}}");
            git(&["-C", &path, "rev-parse", "--quiet", "--verify", "--end-of-options", &name], url)
                .ok()
        })
        .ok_or_else(|| {
            CommandError::user(format!("{} has no {wanted:?}", without_credentials(url)))
        })?;
    let commit = commit.lines().last().unwrap_or_default().to_owned();

    git(
        &[&no_hooks[..], &["-C", &path, "checkout", "--quiet", "--detach", &commit]].concat(),
        url,
    )?;
    Ok((directory, commit))
}

/// Runs Git and returns its standard output. `url` is only used in error messages.
fn git(arguments: &[&str], url: &str) -> Result<String, CommandError> {
    let failed =
        |reason: &str| CommandError::user(format!("git, {}: {reason}", without_credentials(url)));
    let mut command = Command::new("git");
    command.args(arguments).env("GIT_TERMINAL_PROMPT", "0");
    let output = command.output().map_err(|error| {
        failed(&error.to_string()).with_hint("install git, or specify a directory")
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(failed(stderr.trim().lines().last().unwrap_or("it failed")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_argument_is_recognised_as_a_directory_or_git_repository() {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::new(directory.path());
        let own = home.modules_directory().join("provisioning/web");
        std::fs::create_dir_all(&own).unwrap();
        let git = |url: &str, revision: Option<&str>| ModuleSource::Git {
            url: url.to_owned(),
            revision: revision.map(str::to_owned),
        };
        for (module, expected) in [
            ("web", ModuleSource::Directory(own.clone())),
            ("/tmp", ModuleSource::Directory("/tmp".into())),
            ("a/b", git("https://github.com/a/b.git", None)),
            ("a/b@v1.2", git("https://github.com/a/b.git", Some("v1.2"))),
            ("https://u:p@h/x/y.git@4f2", git("https://u:p@h/x/y.git", Some("4f2"))),
            ("git@h:x/y.git@main", git("git@h:x/y.git", Some("main"))),
            ("file:///srv/y", git("file:///srv/y", None)),
        ] {
            assert_eq!(resolve_source(module, &home).ok(), Some(expected), "{module}");
        }
        for module in ["nothing", "./nothing", "a/b/c", "a/", "a/b@", "a/--upload-pack=x", "-a/b"] {
            assert!(resolve_source(module, &home).is_err(), "{module}");
        }
    }

    #[test]
    fn install_plan_lists_new_and_replaced_modules() {
        let pack = |text: &str| {
            let files = [("a".to_owned(), text.as_bytes().to_vec().into())].into_iter().collect();
            InlineModule::pack("server_type", "/m", None, &files).unwrap()
        };
        let new = [("web".to_owned(), pack("1"))];
        let none = serde_json::Map::new();
        assert!(plan_lines(&new, &none)[0].starts_with("install web: 1 file, sha256 "));
        let mut there = none;
        there.insert("web".to_owned(), json!(pack("1")));
        assert!(plan_lines(&new, &there).is_empty());
        there.insert("web".to_owned(), json!(pack("2")));
        assert!(plan_lines(&new, &there)[0].starts_with("replace web: "));
    }

    #[test]
    fn passwords_are_removed_from_git_addresses() {
        assert_eq!(without_credentials("https://u:p@h/x.git"), "https://h/x.git");
        assert_eq!(without_credentials("git@h:x.git"), "git@h:x.git");
    }
}
