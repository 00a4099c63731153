//! Decides which member leads.
//!
//! | File | Runs on | Decides |
//! |---|---|---|
//! | `known_leader` | every member | that the leader has changed, resigned or become unreachable |
//! | `candidacy` | a follower | when to campaign |
//! | `campaign_order` | a follower | which voters campaign first |
//! | `unanimous` | every member | who leads when too many voters are fenced for an ordinary election |
//! | `leader_timers` | the leader | when to send heartbeats and to check for a quorum |
//! | `contacts` | the leader | which peers are reachable |
//! | `pace` | every member | that it is behind the quorum |
//! | `stalls` | the leader | that its disk hangs |
//! | `latency` | every member | how long writes wait for its disk and its stalls |
//! | `placement` | the leader | that a better or a much faster voter should lead |
//! | `transfer` | the leader | which follower takes over |
//! | `step_down` | the leader | what to tell the voters and the operator when it stops leading |
//! | `timing`, `round_trips` | every member | the timeouts that all of these use |

pub mod campaign_order;
pub mod candidacy;
pub mod contacts;
pub mod known_leader;
mod latency;
pub mod leader_timers;
pub mod pace;
pub mod placement;
mod round_trips;
pub mod stalls;
pub mod step_down;
pub mod timing;
pub mod transfer;
pub mod unanimous;
