//! Reads the Markdown pages of the repository for the tests of the documentation.

use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

use crate::source;

/// The parts of a Markdown file that the tests check.
#[derive(Debug, Default)]
pub struct Page {
    /// The path from the root of the repository.
    pub path: PathBuf,
    /// The code blocks and HTML comments, in the order of the page.
    pub blocks: Vec<Block>,
    /// The contents of the inline code spans.
    pub code_spans: Vec<String>,
    /// The destinations of the links and images.
    pub links: Vec<String>,
    /// The URL fragments that lead to the headings.
    pub anchors: Vec<String>,
}

#[derive(Debug)]
pub enum Block {
    Code(CodeBlock),
    /// The text of an HTML comment. Readers do not see comments, so they carry instructions for the
    /// tests.
    Comment(String),
}

#[derive(Debug)]
pub struct CodeBlock {
    pub language: String,
    pub text: String,
    /// The file that the block shows, if the comment `file: PATH` comes before it.
    pub file: Option<PathBuf>,
}

/// A shell command in a code block.
#[derive(Debug)]
pub struct ShownCommand {
    pub line: String,
    /// The lines that the page shows as the command's output.
    pub output: Vec<String>,
}

impl Page {
    /// Reads all Markdown files of the repository.
    pub fn all() -> Vec<Self> {
        let mut paths = source::project_files();
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
        paths.iter().map(|path| Self::read(path)).collect()
    }

    /// Reads the page at `path`, which is relative to the root of the repository.
    pub fn read(path: &Path) -> Self {
        let markdown = fs::read_to_string(source::root().join(path)).unwrap();
        let mut page = Self { path: path.to_owned(), ..Self::default() };
        // The text since the start of the last heading or block.
        let mut text = String::new();
        let mut language = String::new();
        let mut file = None;

        for event in Parser::new_ext(&markdown, Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Heading { .. } | Tag::HtmlBlock) => text.clear(),
                Event::Start(Tag::CodeBlock(kind)) => {
                    text.clear();
                    language = match kind {
                        CodeBlockKind::Fenced(language) => language.to_string(),
                        CodeBlockKind::Indented => String::new(),
                    };
                }
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.to_string());
                }
                Event::Text(part) | Event::Html(part) => text.push_str(&part),
                Event::Code(span) => {
                    text.push_str(&span);
                    page.code_spans.push(span.to_string());
                }
                Event::End(TagEnd::Heading(_)) => page.anchors.push(anchor(&text)),
                Event::End(TagEnd::CodeBlock) => page.blocks.push(Block::Code(CodeBlock {
                    language: language.clone(),
                    text: text.clone(),
                    file: file.take(),
                })),
                Event::End(TagEnd::HtmlBlock) => {
                    let Some(comment) = comment_text(&text) else { continue };
                    match comment.strip_prefix("file: ") {
                        Some(path) => file = Some(PathBuf::from(path)),
                        None => page.blocks.push(Block::Comment(comment.to_owned())),
                    }
                }
                _ => {}
            }
        }
        page
    }

    pub fn code_blocks(&self) -> impl Iterator<Item = &CodeBlock> {
        self.blocks.iter().filter_map(|block| match block {
            Block::Code(code) => Some(code),
            Block::Comment(_) => None,
        })
    }
}

impl CodeBlock {
    /// Returns the commands of an `sh` or `console` block, and nothing for other languages.
    pub fn commands(&self) -> Vec<ShownCommand> {
        let prompt = match self.language.as_str() {
            "sh" => "",
            "console" => "$ ",
            _ => return Vec::new(),
        };

        let mut commands: Vec<ShownCommand> = Vec::new();
        for line in self.text.replace("\\\n", " ").lines() {
            if let Some(command) = line.strip_prefix(prompt) {
                commands.push(ShownCommand { line: command.to_owned(), output: Vec::new() });
            } else if let Some(command) = commands.last_mut() {
                command.output.push(line.to_owned());
            }
        }
        commands
    }
}

fn comment_text(html: &str) -> Option<&str> {
    Some(html.trim().strip_prefix("<!--")?.strip_suffix("-->")?.trim())
}

/// Returns the fragment that GitHub and mdBook derive from a heading.
pub fn anchor(heading: &str) -> String {
    let mut anchor = heading.to_lowercase().replace(' ', "-");
    anchor.retain(|character| character.is_alphanumeric() || "-_".contains(character));
    anchor
}
