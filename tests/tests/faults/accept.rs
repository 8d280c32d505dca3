//! Routes that accept first, with a server in a process of its own and clients on sockets.

// The `server` is this program again, started as a `process`. At a step of one request it is `halting`, to be killed there.
mod client;
mod halt_points;
mod process;
mod server;

mod interrupted;
mod kills;
mod two_servers;
