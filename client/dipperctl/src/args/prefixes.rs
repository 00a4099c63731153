//! The `--prefix` flag of `follow` and `move`.

use bytes::Bytes;
use clap::{Args, builder::NonEmptyStringValueParser};
use proto::Prefixes;

#[derive(Debug, Args)]
pub struct PrefixArgs {
    /// Only the keys with this prefix, to move them to another cluster; can be repeated
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    prefix: Vec<String>,
}

impl PrefixArgs {
    /// Returns the prefixes. None stands for all keys.
    pub fn prefixes(&self) -> Prefixes {
        Prefixes::new(self.prefix.iter().cloned().map(Bytes::from))
    }
}
