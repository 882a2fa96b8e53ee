//! A thousand calls at once, at the default limits, through the real supervisor and the real relays of the guests: none may fail. And
//! those who come in numbers to be in the way.

mod callers;
mod calls;
mod crowd;
mod guests;
mod hostile;
mod stage;
