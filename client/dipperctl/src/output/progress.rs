//! The progress bars of commands that read, write or load a snapshot. They are drawn only on a terminal.

use indicatif::{ProgressBar, ProgressStyle};

/// Returns a progress bar labelled `action`, with a total of `bytes`.
pub fn bar(bytes: u64, action: &'static str) -> ProgressBar {
    let template = "{msg} [{bar:30}] {bytes} of {total_bytes}, {binary_bytes_per_sec}, {eta} left";
    styled(bytes, action, template)
}

/// Returns a progress bar labelled `action`, with a total of `keys`.
pub fn keys_bar(keys: u64, action: &'static str) -> ProgressBar {
    styled(
        keys,
        action,
        "{msg} [{bar:30}] {human_pos} of {human_len} keys, {eta} left",
    )
}

fn styled(total: u64, action: &'static str, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::new(total)
        .with_style(style.progress_chars("=> "))
        .with_message(action)
}
