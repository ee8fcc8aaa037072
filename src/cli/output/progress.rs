//! Shows the progress of long operations on standard error, with one line per machine, and
//! announces long waits.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use raptor_client::transfer::PROGRESS_INTERVAL;
use raptor_model::display::{format_bytes, format_duration, printable};
use raptor_model::{NoProgress, Progress};
use raptor_sys::sync::lock;
use raptor_sys::wait;

use crate::cli::output::colour::Colour;
use crate::cli::output::{Style, capture, print_stderr_line};

/// The `indicatif` template for a machine's current stage.
const STAGE: &str = "{spinner} {prefix}  {wide_msg} {elapsed}";

/// The template for the line below a stage that transfers a known number of bytes.
const BAR: &str = "  {wide_bar} {bytes:>11} / {total_bytes}  {bytes_per_sec:>13}  {eta:>3} left";

/// The template that replaces [`BAR`] if the total is unknown.
const COUNT: &str = "  {bytes}  {bytes_per_sec}";

/// The interval between two lines about the same transfer, when there is no terminal.
const PLAIN_INTERVAL: Duration = Duration::from_secs(10);

/// How long a wait must last before it is announced on a terminal.
const WAIT_DELAY: Duration = Duration::from_secs(2);

/// How long a wait must last before it is announced when there is no terminal.
const PLAIN_WAIT_DELAY: Duration = Duration::from_secs(5);

/// Whether a progress display or a prompt already shows what the command is waiting for.
static IS_WAIT_EXPLAINED: AtomicBool = AtomicBool::new(false);

/// The progress bars that are on the terminal now. A prompt must hide them.
static SCREEN: Mutex<Option<MultiProgress>> = Mutex::new(None);

/// Hides the progress bars while `ask` prompts the user.
pub fn suspend<T>(ask: impl FnOnce() -> T) -> T {
    silence_waits();
    let screen = lock(&SCREEN).clone();
    match screen {
        Some(screen) => screen.suspend(ask),
        None => ask(),
    }
}

/// Makes every long wait print what it is waiting for. Each message is printed only once.
pub fn announce_waits(style: Style) {
    static ANNOUNCED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let is_terminal = std::io::stderr().is_terminal();
    // A script that asks for JSON parses errors from standard error, so nothing else may be written
    // there.
    if style.quiet || (style.format.is_json() && !is_terminal) {
        return;
    }
    wait::set_slow_wait_listener(if is_terminal { WAIT_DELAY } else { PLAIN_WAIT_DELAY }, |what| {
        if !IS_WAIT_EXPLAINED.load(Ordering::Relaxed) && lock(&ANNOUNCED).insert(what.to_owned()) {
            print_stderr_line(&format!("waiting for {}", printable(what)));
        }
    });
}

/// Suppresses the messages that say what a long wait is for, until the next progress display is
/// dropped.
pub fn silence_waits() {
    IS_WAIT_EXPLAINED.store(true, Ordering::Relaxed);
}

/// A guard inside a progress display. Dropping it turns the messages about long waits back on.
#[derive(Debug, Default)]
struct WaitAnnouncementGuard;

impl Drop for WaitAnnouncementGuard {
    fn drop(&mut self) {
        IS_WAIT_EXPLAINED.store(false, Ordering::Relaxed);
        lock(&SCREEN).take();
    }
}

/// Returns the progress display to use: live bars on a capable terminal, plain lines elsewhere, and
/// none with `-q`.
pub fn choose_display(style: Style) -> Arc<dyn Progress> {
    if style.quiet || capture::is_active() {
        Arc::new(NoProgress)
    } else if ProgressDrawTarget::stderr().is_hidden() {
        Arc::new(PlainProgress::new(std::io::stderr()))
    } else {
        Arc::new(LiveProgress::default())
    }
}

/// The progress display for a terminal, which keeps one line per machine up to date.
#[derive(Debug, Default)]
struct LiveProgress {
    screen: MultiProgress,
    lines: Mutex<BTreeMap<String, ProgressBar>>,
    /// The machines whose line currently shows a transfer bar.
    transfers: Mutex<BTreeSet<String>>,
    warnings: Mutex<BTreeSet<String>>,
    _waits: WaitAnnouncementGuard,
}

impl LiveProgress {
    fn line(&self, machine: &str) -> ProgressBar {
        silence_waits();
        let mut lines = lock(&self.lines);
        let line = lines.entry(machine.to_owned()).or_insert_with(|| {
            *lock(&SCREEN) = Some(self.screen.clone());
            let line = self.screen.add(ProgressBar::new_spinner());
            line.set_style(style(STAGE));
            line.set_prefix(printable(machine));
            line.enable_steady_tick(PROGRESS_INTERVAL);
            line
        });
        line.clone()
    }

    fn end(&self, machine: &str, mark: &str, summary: &str) {
        let line = self.line(machine);
        line.set_style(style(&STAGE.replace("{spinner}", &Colour::of_stderr().paint_labels(mark))));
        line.finish_with_message(printable(summary));
    }
}

/// Returns the first line of an error summary. The whole error is printed after all work has
/// finished.
fn first_line(summary: &str) -> &str {
    summary.lines().next().unwrap_or_default()
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_spinner())
}

impl Progress for LiveProgress {
    fn stage(&self, machine: &str, stage: &str) {
        let line = self.line(machine);
        if lock(&self.transfers).remove(machine) {
            line.set_style(style(STAGE));
        }
        line.set_message(printable(stage));
    }

    fn transferred(&self, machine: &str, bytes: u64, total: Option<u64>) {
        let line = self.line(machine);
        line.set_position(bytes);
        if lock(&self.transfers).insert(machine.to_owned()) {
            line.set_length(total.unwrap_or(u64::MAX));
            // Bytes that were transferred earlier must not count towards the rate.
            line.reset_eta();
            line.set_style(style(&[STAGE, if total.is_some() { BAR } else { COUNT }].join("\n")));
        }
    }

    fn done(&self, machine: &str, summary: &str) {
        self.end(machine, "✓", summary);
    }

    fn failed(&self, machine: &str, summary: &str) {
        self.end(machine, "✗", first_line(summary));
    }

    fn warn(&self, warning: &str) {
        if lock(&self.warnings).insert(warning.to_owned()) {
            let line = format!("warning: {}", printable(warning));
            let _ = self.screen.println(Colour::of_stderr().paint_labels(&line));
        }
    }

    fn hide(&self, is_hidden: bool) {
        use indicatif::ProgressDrawTarget as Target;
        let _ = self.screen.clear();
        self.screen.set_draw_target(if is_hidden { Target::hidden() } else { Target::stderr() });
    }
}

/// The progress of a transfer at one moment.
#[derive(Debug)]
struct TransferSample {
    at: Instant,
    bytes: u64,
}

/// The progress display for logs and pipes, which prints a new line for each stage.
#[derive(Debug)]
struct PlainProgress<W> {
    output: Mutex<W>,
    /// For each machine, the state of its transfer when it began or was last printed.
    transfers: Mutex<BTreeMap<String, TransferSample>>,
    warnings: Mutex<BTreeSet<String>>,
    _waits: WaitAnnouncementGuard,
}

impl<W: Write> PlainProgress<W> {
    fn new(output: W) -> Self {
        Self {
            output: Mutex::new(output),
            transfers: Mutex::default(),
            warnings: Mutex::default(),
            _waits: WaitAnnouncementGuard,
        }
    }

    fn write(&self, machine: &str, text: &str) {
        silence_waits();
        let line = format!("{}: {}", printable(machine), printable(text));
        // The work continues even if the progress cannot be written.
        let _ = writeln!(lock(&self.output), "{}", Colour::of_stderr().paint_labels(&line));
    }

    fn transferred_at(&self, now: Instant, machine: &str, bytes: u64, total: Option<u64>) {
        let mut transfers = lock(&self.transfers);
        let last = transfers.entry(machine.to_owned()).or_insert(TransferSample { at: now, bytes });
        let passed = now.saturating_duration_since(last.at);
        if passed < PLAIN_INTERVAL {
            return;
        }
        let rate = bytes.saturating_sub(last.bytes) / passed.as_secs();
        *last = TransferSample { at: now, bytes };

        let of = total.map_or_default(|total| format!(" of {}", format_bytes(total)));
        let left = total.and_then(|total| total.saturating_sub(bytes).checked_div(rate));
        let left =
            left.map(|left| format!(", {} left", format_duration(Duration::from_secs(left))));
        let moved = format_bytes(bytes);
        let rate = format_bytes(rate);
        self.write(machine, &format!("{moved}{of}, {rate}/s{}", left.unwrap_or_default()));
    }
}

impl<W: Write + Send> Progress for PlainProgress<W> {
    fn stage(&self, machine: &str, stage: &str) {
        lock(&self.transfers).remove(machine);
        self.write(machine, stage);
    }

    fn transferred(&self, machine: &str, bytes: u64, total: Option<u64>) {
        self.transferred_at(Instant::now(), machine, bytes, total);
    }

    fn done(&self, machine: &str, summary: &str) {
        self.write(machine, &format!("done: {summary}"));
    }

    fn failed(&self, machine: &str, summary: &str) {
        self.write(machine, &format!("failed: {}", first_line(summary)));
    }

    fn warn(&self, warning: &str) {
        if lock(&self.warnings).insert(warning.to_owned()) {
            self.write("warning", warning);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_progress_lines_name_the_machine() {
        let lines = PlainProgress::new(Vec::new());
        lines.stage("web-1", "copying raptor");
        lines.failed("web-1", "no\nspace");
        let text = String::from_utf8(lines.output.into_inner().unwrap()).unwrap();
        assert_eq!(text, "web-1: copying raptor\nweb-1: failed: no\n");
    }

    #[test]
    fn plain_transfer_has_a_line_every_ten_seconds() {
        let lines = PlainProgress::new(Vec::new());
        let begun = Instant::now();
        for second in 0..25 {
            let now = begun + Duration::from_secs(second);
            let total = if second < 15 { Some(100 << 20) } else { None };
            lines.transferred_at(now, "web-1", second << 20, total);
        }
        assert_eq!(
            String::from_utf8(lines.output.into_inner().unwrap()).unwrap(),
            "web-1: 10.0 MiB of 100.0 MiB, 1.0 MiB/s, 1m 30s left\nweb-1: 20.0 MiB, 1.0 MiB/s\n"
        );
    }

    /// A fake terminal with 80 columns that records everything written to it.
    #[derive(Debug, Clone, Default)]
    struct Screen(Arc<Mutex<Vec<String>>>);

    impl indicatif::TermLike for Screen {
        fn width(&self) -> u16 {
            80
        }
        fn move_cursor_up(&self, _: usize) -> std::io::Result<()> {
            Ok(())
        }
        fn move_cursor_down(&self, _: usize) -> std::io::Result<()> {
            Ok(())
        }
        fn move_cursor_right(&self, _: usize) -> std::io::Result<()> {
            Ok(())
        }
        fn move_cursor_left(&self, _: usize) -> std::io::Result<()> {
            Ok(())
        }
        fn write_line(&self, text: &str) -> std::io::Result<()> {
            self.write_str(text)
        }
        fn write_str(&self, text: &str) -> std::io::Result<()> {
            lock(&self.0).push(text.to_owned());
            Ok(())
        }
        fn clear_line(&self) -> std::io::Result<()> {
            Ok(())
        }
        fn flush(&self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn bar_has_bytes_rate_and_time_left_in_80_columns() {
        let screen = Screen::default();
        let live = LiveProgress::default();
        live.screen.set_draw_target(ProgressDrawTarget::term_like(Box::new(screen.clone())));
        let name = "registry.example/shop/web:1.27@sha256:0123456789ab";
        live.stage(name, "sending 1000.0 MiB");
        live.transferred(name, 999 << 20, Some(1000 << 20));
        live.line(name).force_draw();
        let written = lock(&screen.0).clone();
        let bar = written.iter().find(|line| line.contains("999.00 MiB / 1000.00 MiB")).unwrap();
        assert!(bar.contains("B/s") && bar.contains(" left"), "{bar}");
        assert!(written.iter().all(|line| line.chars().count() <= 80), "{written:?}");
    }

    #[test]
    fn progress_bar_templates_are_valid() {
        for template in [STAGE, BAR, COUNT] {
            assert!(ProgressStyle::with_template(template).is_ok());
        }
    }
}
