//! Connects the concerns: passes each input to them in a fixed order, and carries decisions from one to the next.
//!
//! Each file calls only into those below it:
//!
//! | File | Job |
//! |---|---|
//! | `step` | Runs a step: the ticks, the inputs, and then the output |
//! | `frames` | Handles the frames and snapshots of peers |
//! | `restored` | Compares histories, fences a rolled-back member, and runs a unanimous election |
//! | `pause` | Pauses a member whose disk is full |
//! | `leader` | Runs the election timers, and reacts to a change of leader |
//! | `ready` | Executes the work of raft-rs, and reacts to the progress of the log and apply threads |
//! | `state` | Defines [`Replica`], and reports its status |

mod frames;
mod leader;
mod pause;
mod ready;
mod restored;
mod state;
mod step;

pub use pause::{PAUSED, PAUSED_WITHOUT_STATE};
pub use state::Replica;
