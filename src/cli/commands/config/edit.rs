//! `raptor config edit`: lets the user change the configuration in a text editor.

use std::io::IsTerminal;
use std::path::Path;
use std::process::Command;

use raptor_client::confirm::confirm;
use raptor_client::error::CommandError;
use raptor_client::input_file;
use raptor_client::session::Session;
use raptor_client::settings::edit::EditableConfig;
use raptor_client::settings::source::ConfigSource;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::print_stderr_line;

/// Opens the writable configuration layer in an editor. If the result is invalid, offers to edit it
/// again.
pub async fn run(globals: &GlobalOptions, note: Option<String>) -> CommandResult<'_> {
    let draft = EditableConfig::open(globals).await?;
    let parent = std::env::temp_dir();
    let directory = input_file::create_private_temp_dir(&parent)
        .map_err(|error| CommandError::file_operation("create a directory in", &parent, &error))?;
    let file = directory.path().join("mutable_config.json");
    std::fs::write(&file, &draft.text)
        .map_err(|error| CommandError::file_operation("write", &file, &error))?;

    let (source, edited) = loop {
        open_editor(&file)?;
        // Read the configuration again, because others may have changed it while the editor was
        // open.
        let source = ConfigSource::open(globals).await?;
        match draft.read_and_validate(globals, &source, &file) {
            Ok(edited) => break (source, edited),
            Err(error) if std::io::stdin().is_terminal() => {
                print_stderr_line(error.render(false).trim_end());
                // Ignore `--yes`, which would make this loop forever.
                confirm(&Session { yes: false, ..globals.session.clone() }, "edit again").await?;
            }
            Err(error) => return Err(error),
        }
    };

    if let Some(error) = draft.check_for_conflict(globals, &source, &edited)? {
        // Keep the temporary directory, so that the user's text is not lost.
        let _ = directory.keep();
        let hint =
            "run `raptor config edit` again to start from the current values; your text is kept in";
        return Err(error.with_hint(format!("{hint} {}", file.display())));
    }
    Ok(draft.plan(globals, source, edited, note)?.into())
}

fn open_editor(file: &Path) -> Result<(), CommandError> {
    let variable = |key| std::env::var(key).ok().filter(|value: &String| !value.trim().is_empty());
    let editor =
        variable("VISUAL").or_else(|| variable("EDITOR")).unwrap_or_else(|| "vi".to_owned());

    // The variable may contain options, so a shell splits it. The file is passed as a separate
    // argument.
    let status = Command::new("sh")
        .args(["-c", &format!("{editor} \"$1\""), "sh"])
        .arg(file)
        .status()
        .map_err(|error| CommandError::user(format!("cannot run {editor}: {error}")))?;
    if status.success() {
        return Ok(());
    }
    let how = match status.code() {
        Some(code) => format!("exit status {code}"),
        None => "a signal".to_owned(),
    };
    Err(CommandError::user(format!("{editor} exited with {how}; nothing was changed"))
        .with_hint("set EDITOR to choose another editor"))
}
