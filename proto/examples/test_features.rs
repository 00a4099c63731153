//! An empty program that `make run` builds. Selecting any example makes cargo enable the features that the
//! dev-dependencies need, so `make test` can reuse the whole build.

fn main() {}
