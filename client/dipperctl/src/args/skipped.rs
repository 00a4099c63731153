//! The flag that overrides a safety check of `follow`, `move` and `restore`.

use clap::{
    Args,
    builder::{PossibleValuesParser, TypedValueParser},
};
use transfer::checks::{Check, Skipped};

#[derive(Clone, Debug, Args)]
pub struct SkipArgs {
    /// Go on although this check fails or cannot be made; may be repeated
    #[arg(long, value_name = "CHECK", value_delimiter = ',', value_parser = parser())]
    skip_check: Vec<Check>,
}

impl From<SkipArgs> for Skipped {
    fn from(args: SkipArgs) -> Self {
        Self(args.skip_check)
    }
}

fn parser() -> impl TypedValueParser<Value = Check> {
    PossibleValuesParser::new(Check::ALL.map(Check::name)).map(|name| {
        let check = Check::ALL.into_iter().find(|check| check.name() == name);
        check.expect("the parser admits only these names")
    })
}
