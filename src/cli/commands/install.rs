//! `raptor install`

use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use raptor_machines::config::module::found_in;
use raptor_machines::config::{Home, InlineModule};
use raptor_model::{FieldChange, FieldPath};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cli::commands::config::{ConfigSource, write};
use crate::cli::configuration;
use crate::cli::error::{CliError, ErrorKind};
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{Table, print, print_json};

/// Install modules on the whole cluster: your own server types and compute types
///
/// Modules are part of the cluster's configuration: every member gets them, including members that join
/// later. An installed module does not change when its source changes. Without MODULE, raptor shows the
/// installed modules.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor install ./modules/web
  raptor install web                        # a folder of that name in the home's modules/
  raptor install owner/repository@v1.2      # from GitHub, at that tag
  raptor install https://git.example.org/modules.git@4f2c91a
  raptor install web --remove")]
pub struct InstallArguments {
    /// Folder, module name, OWNER/REPOSITORY or URL of a git repository, with @REVISION
    #[arg(value_name = "MODULE")]
    module: Option<String>,

    /// Remove the module; a bundled module with the same name is used again
    #[arg(long, requires = "module")]
    remove: bool,
}

/// Where modules come from.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ModuleSource {
    Folder(PathBuf),
    Git { url: String, revision: Option<String> },
}

/// Runs the command.
///
/// # Errors
/// The module does not exist or is invalid, or the cluster refuses it.
pub async fn run(
    globals: &GlobalOptions,
    arguments: InstallArguments,
) -> Result<ExitStatus, CliError> {
    let Some(module) = arguments.module else {
        list(globals).await?;
        return Ok(ExitStatus::DONE);
    };
    if arguments.remove {
        let sources = ConfigSource::open(globals).await?;
        let known = installed(globals, &sources)?;
        if known.get(&module).is_none() {
            let names: Vec<&str> = known.keys().map(String::as_str).collect();
            let error = CliError::user(format!("no module {module:?} is installed"));
            return Err(match names.as_slice() {
                [] => {
                    error.with_hint("no modules are installed; bundled modules cannot be removed")
                }
                names => error.with_hint(format!("installed modules: {}", names.join(", "))),
            });
        }
        let note = format!("remove module {module}");
        if globals.dry_run && !globals.format.is_json() {
            print(&format!("{note}\n"))?;
            return Ok(ExitStatus::DONE);
        }
        let change = FieldChange::Unset { path: path_of(&module) };
        write::with(globals, sources, vec![change], Some(note)).await?;
        return Ok(ExitStatus::DONE);
    }
    let origin = origin(&module, &Home::new(&globals.home))?;
    let modules = tokio::task::spawn_blocking(move || fetch(&origin))
        .await
        .map_err(|error| CliError::bug(format!("reading modules was interrupted: {error}")))??;
    let sources = ConfigSource::open(globals).await?;
    let plan = plan(&modules, &installed(globals, &sources)?);
    if globals.dry_run && !globals.format.is_json() {
        if plan.is_empty() {
            globals.note("no changes");
        }
        print(&plan.concat())?;
        return Ok(ExitStatus::DONE);
    }
    for (name, inline) in &modules {
        globals.note(&format!("{name}: {}", describe(inline)));
    }
    let set = |(name, inline): &(String, InlineModule)| FieldChange::Set {
        path: path_of(name),
        value: json!(inline),
    };
    let changes = modules.iter().map(set).collect();
    let names: Vec<&str> = modules.iter().map(|(name, _)| name.as_str()).collect();
    let note = format!("install {}", names.join(", "));
    write::with(globals, sources, changes, Some(note)).await?;
    Ok(ExitStatus::DONE)
}

fn describe(inline: &InlineModule) -> String {
    let files = match inline.files.len() {
        1 => "1 file".to_owned(),
        count => format!("{count} files"),
    };
    let revision = inline.revision.as_ref().map(|it| format!(" at {it}"));
    format!("{files}, sha256 {}{}", inline.sha256, revision.unwrap_or_default())
}

/// The planned changes, one per line, without modules that stay the same.
fn plan(
    modules: &[(String, InlineModule)],
    installed: &serde_json::Map<String, Value>,
) -> Vec<String> {
    let line = |(name, inline): &(String, InlineModule)| match installed.get(name) {
        Some(there) if *there == json!(inline) => None,
        Some(_) => Some(format!("replace {name}: {}\n", describe(inline))),
        None => Some(format!("install {name}: {}\n", describe(inline))),
    };
    modules.iter().filter_map(line).collect()
}

fn path_of(name: &str) -> FieldPath {
    FieldPath::root().join("modules").join(name)
}

/// The installed modules of the configuration, by name.
fn installed(
    globals: &GlobalOptions,
    sources: &ConfigSource,
) -> Result<serde_json::Map<String, Value>, CliError> {
    let effective = configuration::load(globals, sources.document.as_ref())?;
    let modules = effective.get("modules").and_then(Value::as_object).cloned();
    let mut modules = modules.unwrap_or_default();
    modules.retain(|name, _| !name.starts_with("_comment"));
    Ok(modules)
}

async fn list(globals: &GlobalOptions) -> Result<(), CliError> {
    let modules = installed(globals, &ConfigSource::open(globals).await?)?;
    let text = |module: &Value, key: &str| module[key].as_str().unwrap_or_default().to_owned();
    if globals.format.is_json() {
        let rows: Vec<Value> = modules
            .iter()
            .map(|(name, module)| {
                json!({
                    "name": name, "kind": module["kind"], "source": module["source"],
                    "revision": module["revision"], "sha256": module["sha256"],
                })
            })
            .collect();
        return print_json(&rows);
    }
    let mut table = Table::new(["Module", "Kind", "Revision", "Sha256", "Source"]);
    for (name, module) in &modules {
        let short = |key: &str| text(module, key).chars().take(12).collect::<String>();
        table.push([
            name.clone(),
            text(module, "kind"),
            short("revision"),
            short("sha256"),
            text(module, "source"),
        ]);
    }
    print(&table.render())
}

/// Finds out what `module` is: an existing folder, a module in the home, or a git repository.
fn origin(module: &str, home: &Home) -> Result<ModuleSource, CliError> {
    let is_address = module.contains("://") || module.starts_with("git@");
    let folder = Path::new(module);
    if !is_address && folder.is_dir() {
        return Ok(ModuleSource::Folder(folder.to_owned()));
    }
    for kind in ["provisioning", "compute_types"] {
        let folder = home.modules_folder().join(kind).join(module);
        if !module.contains('/') && !module.starts_with('.') && folder.is_dir() {
            return Ok(ModuleSource::Folder(folder));
        }
    }
    // Look for the revision after the last slash: `git@host:path` has another @.
    let (place, name) = module.rsplit_once('/').unwrap_or(("", module));
    let (name, revision) = match name.split_once('@') {
        Some((name, revision)) => (name, Some(revision.to_owned())),
        None => (name, None),
    };
    let sound = |text: &str| !text.is_empty() && !text.starts_with('-');
    if !sound(name) || !sound(module) || revision.as_deref().is_some_and(|it| !sound(it)) {
        return Err(CliError::usage(format!("{module:?} is not a module name")));
    }
    if is_address {
        return Ok(ModuleSource::Git { url: format!("{place}/{name}"), revision });
    }
    if place.is_empty() || place.contains(['/', '.']) {
        let folder = home.modules_folder();
        return Err(CliError::user(format!("there is no module {module:?}")).with_hint(format!(
            "use a folder, a name in {}, OWNER/REPOSITORY, or a git URL",
            folder.display()
        )));
    }
    Ok(ModuleSource::Git { url: format!("https://github.com/{place}/{name}.git"), revision })
}

/// Fetches and packs the modules at `origin`.
fn fetch(origin: &ModuleSource) -> Result<Vec<(String, InlineModule)>, CliError> {
    let (folder, source, revision, _clone) = match origin {
        ModuleSource::Folder(folder) => (folder.clone(), folder.display().to_string(), None, None),
        ModuleSource::Git { url, revision } => {
            let (clone, commit) = cloned(url, revision.as_deref())?;
            (clone.path().to_owned(), without_login(url), Some(commit), Some(clone))
        }
    };
    let found = found_in(&folder).map_err(|error| CliError::caused(ErrorKind::Config, &error))?;
    if found.is_empty() {
        return Err(CliError::user(format!("there is no module in {source}")).with_hint(
            "a module is a folder with module.toml; a repository may have several in \
             provisioning/ and compute_types/",
        ));
    }
    let pack = |(name, kind, files)| {
        let packed = InlineModule::pack(kind, &source, revision.clone(), &files);
        let packed = packed.map_err(|error| CliError::user(format!("{name}: {error}")))?;
        Ok((name, packed))
    };
    found.into_iter().map(pack).collect()
}

/// The URL without its password, for messages.
fn without_login(url: &str) -> String {
    match url.split_once("://") {
        Some((scheme, rest)) => {
            let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
            let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
            format!("{scheme}://{host}/{path}")
        }
        None => url.to_owned(),
    }
}

/// Clones a repository. Returns the folder and the commit.
fn cloned(url: &str, revision: Option<&str>) -> Result<(TempDir, String), CliError> {
    let folder = tempfile::tempdir()
        .map_err(|error| CliError::file("create", Path::new("a temporary folder"), &error))?;
    let place = folder.path().display().to_string();
    // Run no hooks, neither the repository's nor the user's.
    let quiet = ["-c", "core.hooksPath=/dev/null", "-c", "protocol.ext.allow=never"];
    git(&[&quiet[..], &["clone", "--quiet", "--no-checkout", "--", url, &place]].concat(), url)?;
    let wanted = revision.unwrap_or("HEAD");
    let commit = [format!("refs/remotes/origin/{wanted}"), wanted.to_owned()]
        .iter()
        .find_map(|name| {
            let name = format!("{name}^{{commit}}");
            git(&["-C", &place, "rev-parse", "--quiet", "--verify", "--end-of-options", &name], url)
                .ok()
        })
        .ok_or_else(|| CliError::user(format!("{} has no {wanted:?}", without_login(url))))?;
    let commit = commit.lines().last().unwrap_or_default().to_owned();
    git(&[&quiet[..], &["-C", &place, "checkout", "--quiet", "--detach", &commit]].concat(), url)?;
    Ok((folder, commit))
}

/// Runs git and returns its output.
fn git(arguments: &[&str], url: &str) -> Result<String, CliError> {
    let failed = |why: &str| CliError::user(format!("git, {}: {why}", without_login(url)));
    let mut command = Command::new("git");
    command.args(arguments).env("GIT_TERMINAL_PROMPT", "0");
    let output = command
        .output()
        .map_err(|error| failed(&error.to_string()).with_hint("install git, or name a folder"))?;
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
    fn module_argument_is_recognised_as_a_folder_or_git_repository() {
        let folder = tempfile::tempdir().unwrap();
        let home = Home::new(folder.path());
        let own = home.modules_folder().join("provisioning/web");
        std::fs::create_dir_all(&own).unwrap();
        let git = |url: &str, revision: Option<&str>| ModuleSource::Git {
            url: url.to_owned(),
            revision: revision.map(str::to_owned),
        };
        for (module, meant) in [
            ("web", ModuleSource::Folder(own.clone())),
            ("/tmp", ModuleSource::Folder("/tmp".into())),
            ("a/b", git("https://github.com/a/b.git", None)),
            ("a/b@v1.2", git("https://github.com/a/b.git", Some("v1.2"))),
            ("https://u:p@h/x/y.git@4f2", git("https://u:p@h/x/y.git", Some("4f2"))),
            ("git@h:x/y.git@main", git("git@h:x/y.git", Some("main"))),
            ("file:///srv/y", git("file:///srv/y", None)),
        ] {
            assert_eq!(origin(module, &home).ok(), Some(meant), "{module}");
        }
        for module in ["nothing", "./nothing", "a/b/c", "a/", "a/b@", "a/--upload-pack=x", "-a/b"] {
            assert!(origin(module, &home).is_err(), "{module}");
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
        assert!(plan(&new, &none)[0].starts_with("install web: 1 file, sha256 "));
        let mut there = none;
        there.insert("web".to_owned(), json!(pack("1")));
        assert!(plan(&new, &there).is_empty());
        there.insert("web".to_owned(), json!(pack("2")));
        assert!(plan(&new, &there)[0].starts_with("replace web: "));
    }

    #[test]
    fn passwords_are_removed_from_git_addresses() {
        assert_eq!(without_login("https://u:p@h/x.git"), "https://h/x.git");
        assert_eq!(without_login("git@h:x.git"), "git@h:x.git");
    }
}
