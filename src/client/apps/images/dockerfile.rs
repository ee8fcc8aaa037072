//! Finds the images and the paths of the build context that a Dockerfile may read.
//!
//! This is no full parser. In doubt, it reports more than the build reads.

use std::collections::{BTreeMap, BTreeSet};

/// The source that stands for the whole build context.
const WHOLE_CONTEXT: &str = ".";

/// What a Dockerfile may read.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Reads {
    /// The names after `FROM` and `--from` that are not stages: images or additional contexts.
    pub(super) images: BTreeSet<String>,
    /// The paths and patterns in the build context.
    pub(super) sources: BTreeSet<String>,
}

#[derive(Default)]
struct Scanner {
    reads: Reads,
    /// The arguments that are declared before the first `FROM`.
    arguments: BTreeMap<String, String>,
    stages: BTreeSet<String>,
    stage_count: usize,
    /// Whether the current stage starts from an image and has copied nothing yet. Such a stage may
    /// rely on `ONBUILD` instructions of that image.
    is_bare: bool,
}

/// Scans the Dockerfile `text`, which is built with `build_arguments`. Returns `None` if it
/// downloads a source, or if the name of an image cannot be determined.
pub(super) fn scan(text: &str, build_arguments: &BTreeMap<&str, &str>) -> Option<Reads> {
    let mut scanner = Scanner::default();
    let mut instruction = String::new();
    for line in text.trim_start_matches('\u{feff}').lines().chain([" ."]) {
        if let Some(comment) = line.trim_start().strip_prefix('#') {
            let directive = comment.replace([' ', '\t'], "").to_lowercase();
            let is_foreign =
                directive.starts_with("syntax=") && !directive.contains("docker/dockerfile");
            if is_foreign || directive == "escape=`" {
                return None;
            }
        } else if let Some(start) = line.trim_end().strip_suffix('\\') {
            instruction.push_str(start);
        } else if !line.trim().is_empty() {
            instruction.push_str(line);
            scanner.read(&std::mem::take(&mut instruction), build_arguments)?;
        }
    }
    scanner.finish_stage();
    Some(scanner.reads)
}

impl Scanner {
    fn read(&mut self, instruction: &str, build_arguments: &BTreeMap<&str, &str>) -> Option<()> {
        let mut words: Vec<&str> = instruction.split_whitespace().collect();
        if words.first().is_some_and(|word| word.eq_ignore_ascii_case("ONBUILD")) {
            words.remove(0);
        }
        let Some((keyword, words)) = words.split_first() else { return Some(()) };
        let (flags, operands) =
            words.split_at(words.iter().take_while(|word| word.starts_with("--")).count());

        match keyword.to_ascii_uppercase().as_str() {
            "ARG" if self.stage_count == 0 => {
                for (name, default) in
                    operands.iter().map(|word| word.split_once('=').unwrap_or((word, "")))
                {
                    let given = build_arguments.get(name).map(|value| (*value).to_owned());
                    let value =
                        given.or_else(|| self.expand(default)).filter(|value| !value.is_empty());
                    self.arguments.extend(value.map(|value| (name.to_owned(), value)));
                }
            }
            "FROM" => {
                self.finish_stage();
                let Some(image) = operands.first() else { return Some(()) };
                self.is_bare = self.add_image(&self.expand(image)?);
                self.stages.insert(self.stage_count.to_string());
                self.stages.extend(operands.get(2).map(|name| name.to_lowercase()));
                self.stage_count += 1;
            }
            keyword @ ("COPY" | "ADD") => {
                self.is_bare = false;
                let is_remote = |word: &&str| word.contains("://") || word.contains(['@', '$']);
                let sources = operands.split_last().map_or_default(|(_, sources)| sources);
                if keyword == "ADD" && sources.iter().any(is_remote) {
                    return None;
                }
                let from = flags.iter().find_map(|flag| flag.strip_prefix("--from="));
                self.add_sources(from, sources)?;
            }
            "RUN" => {
                for mount in flags.iter().filter_map(|flag| flag.strip_prefix("--mount=")) {
                    let options: BTreeMap<&str, &str> = mount
                        .trim_matches(['"', '\''])
                        .split(',')
                        .filter_map(|option| option.split_once('='))
                        .collect();
                    let from = options.get("from").copied();
                    let is_private = matches!(
                        options.get("type"),
                        Some(&("cache" | "tmpfs" | "secret" | "ssh"))
                    );
                    if from.is_some() || !is_private {
                        let source = options.get("source").or_else(|| options.get("src"));
                        self.add_sources(from, &[source.unwrap_or(&WHOLE_CONTEXT)])?;
                    }
                }
            }
            _ => {}
        }
        Some(())
    }

    fn finish_stage(&mut self) {
        if std::mem::take(&mut self.is_bare) {
            self.reads.sources.insert(WHOLE_CONTEXT.to_owned());
        }
    }

    /// Adds `name`, unless it is a stage. Returns whether it was added.
    fn add_image(&mut self, name: &str) -> bool {
        let is_image = name != "scratch" && !self.stages.contains(&name.to_lowercase());
        if is_image {
            self.reads.images.insert(name.to_owned());
        }
        is_image
    }

    fn add_sources(&mut self, from: Option<&str>, sources: &[&str]) -> Option<()> {
        if let Some(from) = from {
            if from.contains('$') {
                return None;
            }
            self.add_image(from.trim_matches(['"', '\'']));
            return Some(());
        }
        for source in sources.iter().filter(|source| !source.starts_with("<<")) {
            let is_plain = !source.contains(['$', '"', '\'', '\\']);
            self.reads.sources.insert(if is_plain { source } else { WHOLE_CONTEXT }.to_owned());
        }
        Some(())
    }

    /// Replaces `$NAME` and `${NAME}` with arguments. Returns `None` for any other use of `$`.
    fn expand(&self, text: &str) -> Option<String> {
        let mut pieces = text.trim_matches(['"', '\'']).split('$');
        let mut expanded = pieces.next()?.to_owned();
        for piece in pieces {
            let (name, rest) = if let Some(braced) = piece.strip_prefix('{') {
                braced.split_once('}')?
            } else {
                let end = piece.find(|next: char| !next.is_ascii_alphanumeric() && next != '_');
                piece.split_at(end.unwrap_or(piece.len()))
            };
            expanded.push_str(self.arguments.get(name)?);
            expanded.push_str(rest);
        }
        Some(expanded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Option<String> {
        let Reads { images, sources } = scan(text, &[("NODE", "26")].into())?;
        Some(format!("{}; {}", Vec::from_iter(images).join(" "), Vec::from_iter(sources).join(" ")))
    }

    #[test]
    fn images_and_sources_of_all_stages_are_found() {
        let text = "ARG NODE=22
FROM --platform=$BUILDPLATFORM node:${NODE}-slim AS Builder
copy --chown=1 package*.json \\
  # a comment
  src /app/
RUN --mount=type=cache,target=/c --mount=source=tools,target=/t make
FROM scratch
COPY --from=builder /app /app
COPY --from=busybox /bin/sh /
";
        assert_eq!(read(text).unwrap(), "busybox node:26-slim; package*.json src tools");
    }

    #[test]
    fn doubt_means_the_whole_context_or_no_result() {
        for line in ["COPY $DIRECTORY /", r#"COPY ["a b", "/"]"#, "RUN --mount=target=/s make", ""]
        {
            assert_eq!(read(&format!("FROM a\n{line}")).unwrap(), "a; .", "{line}");
        }
        for text in
            ["FROM a:$TARGETARCH", "FROM a\nADD https://a.test/b /", "# syntax=other\nFROM a"]
        {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
