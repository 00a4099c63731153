//! The progress bar of commands that read or write a snapshot.

use indicatif::{ProgressBar, ProgressStyle};

/// Returns a progress bar labelled `action`, with a total of `bytes`. The bar is drawn only on a terminal.
pub fn bar(bytes: u64, action: &'static str) -> ProgressBar {
    let style =
        ProgressStyle::with_template("{msg} [{bar:30}] {bytes} of {total_bytes}, {binary_bytes_per_sec}, {eta} left");
    let style = style.expect("the template is valid").progress_chars("=> ");
    ProgressBar::new(bytes).with_style(style).with_message(action)
}
