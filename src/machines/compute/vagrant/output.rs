//! Parses what Vagrant prints with `--machine-readable`.
//!
//! Each line has the form `TIME,MACHINE,TYPE,DATA...`. An error is reported with the name of its
//! Ruby class, so raptor does not depend on the wording of Vagrant's messages.

/// The option that selects this format.
pub(super) const MACHINE_READABLE: &str = "--machine-readable";

/// The output of one Vagrant command.
#[derive(Debug, Default)]
pub(super) struct Output {
    records: Vec<Record>,
    /// The messages for people, including lines in another format, such as Ruby's own errors.
    pub(super) text: String,
}

#[derive(Debug)]
struct Record {
    kind: String,
    data: Vec<String>,
}

/// The reasons for a failed Vagrant command that raptor tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// Another Vagrant process is working on the same machine or box.
    Busy,
    /// The `docker` provider could not inspect a container. It inspects every container of the
    /// engine, and an unrelated container may disappear after it was listed.
    ContainerInspection,
    /// The downloaded box differs from the box that its catalog describes.
    ChecksumMismatch,
    /// The box that was to be added is installed already.
    BoxExists,
    /// The box could not be found, downloaded or unpacked.
    BoxUnavailable,
    Other,
}

impl Output {
    pub(super) fn parse(printed: &str) -> Self {
        let mut output = Self::default();
        for line in printed.lines() {
            let record = Record::parse(line);
            let message = match &record {
                Some(record) if record.kind == "ui" => record.data.get(1).map(String::as_str),
                Some(_) => None,
                // The frames of a Ruby backtrace would hide the error that precedes them.
                None if line.starts_with("\tfrom ") => None,
                None => Some(line),
            };
            if let Some(message) = message {
                output.text.push_str(message);
                output.text.push('\n');
            }
            output.records.extend(record);
        }
        output
    }

    /// Returns the first value of each record of the type `kind`, such as `plugin-name`.
    pub(super) fn values<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a str> {
        let records = self.records.iter().filter(move |record| record.kind == kind);
        records.filter_map(|record| record.data.first().map(String::as_str))
    }

    /// Returns why the command has failed. The classes are defined in Vagrant's `errors.rb`.
    pub(super) fn failure(&self) -> Failure {
        let class = self.values("error-exit").last().unwrap_or_default();
        match class.rsplit("::").next().unwrap_or_default() {
            "MachineActionLockedError" | "MachineLocked" | "DownloadAlreadyInProgress" => {
                Failure::Busy
            }
            // The message contains the arguments of the failed command, as a Ruby array.
            "ExecuteError" if self.text.contains(r#"["docker", "inspect""#) => {
                Failure::ContainerInspection
            }
            "BoxChecksumMismatch" => Failure::ChecksumMismatch,
            "BoxAlreadyExists" => Failure::BoxExists,
            name if name.starts_with("Box") || name == "DownloaderError" => Failure::BoxUnavailable,
            _ => Failure::Other,
        }
    }

    /// Returns the part of the text that best explains a failure.
    ///
    /// If a program that Vagrant ran has failed, that is only the program's error output. Vagrant
    /// prints it after the program's arguments, which may be a whole script.
    pub(super) fn explanation(&self) -> &str {
        let Some((_, quoted)) = self.text.rsplit_once("\nStderr: ") else { return &self.text };
        let quoted = quoted.trim_end().trim_end_matches("Stdout:");
        if quoted.trim().is_empty() { &self.text } else { quoted }
    }
}

impl Record {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split(',');
        fields.next()?.parse::<u64>().ok()?;
        let _machine = fields.next()?;
        let kind = fields.next()?.to_owned();
        let unescape = |field: &str| {
            field.replace("%!(VAGRANT_COMMA)", ",").replace("\\n", "\n").replace("\\r", "")
        };
        Some(Self { kind, data: fields.map(unescape).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_unescaped_and_other_lines_are_kept() {
        let output = Output::parse(
            "1,web,metadata,provider,docker\n1,,ui,info,a%!(VAGRANT_COMMA) b\\nc\nx.rb:1, in y, z\n\tfrom y.rb\n",
        );
        assert_eq!(output.text, "a, b\nc\nx.rb:1, in y, z\n");
        assert_eq!(output.values("metadata").collect::<Vec<_>>(), ["provider"]);
    }

    #[test]
    fn failure_follows_from_the_class_of_the_error() {
        let docker = "VagrantPlugins::DockerProvider::Errors::ExecuteError";
        let command = |verb| format!(r#"Command: ["docker"%!(VAGRANT_COMMA) "{verb}"]"#);
        for (class, message, expected) in [
            ("Vagrant::Errors::MachineActionLockedError", String::new(), Failure::Busy),
            ("Vagrant::Errors::DownloadAlreadyInProgress", String::new(), Failure::Busy),
            ("Vagrant::Errors::BoxAddShortNotFound", String::new(), Failure::BoxUnavailable),
            (docker, command("inspect"), Failure::ContainerInspection),
            (docker, command("run"), Failure::Other),
            ("Vagrant::Errors::VagrantError", "is already in progress".to_owned(), Failure::Other),
        ] {
            let printed = format!("1,,ui,error,{message}\n1,,error-exit,{class},{message}\n");
            assert_eq!(Output::parse(&printed).failure(), expected, "{printed}");
        }
    }
}
