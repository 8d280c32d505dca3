//! `einmal serve`: runs the admin UI from `einmal-admin` as a standalone server.

use std::env::{self, VarError};
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use einmal_admin::{Admin, Role};
use tokio::net::TcpListener;

use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::output::{errln, outln};
use crate::store::{self, OpenMode};

const TOKEN_VARIABLE: &str = "EINMAL_ADMIN_TOKEN";

// There is no flag for the token, because every user of the machine could read it in the process list.
#[derive(clap::Args)]
pub(crate) struct ServeArgs {
    /// The address and port to listen on. Port 0 picks a free port. A non-loopback address needs --host, and a proxy
    /// for TLS.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7411")]
    listen: SocketAddr,
    /// A host name or address that browsers may use, in addition to loopback. Can be repeated.
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,
    /// Read the login token from this file. Defaults to EINMAL_ADMIN_TOKEN. Without either, a token is generated and
    /// printed.
    #[arg(long, value_name = "PATH")]
    token_file: Option<PathBuf>,
    /// Allow no changes.
    #[arg(long)]
    read_only: bool,
    /// Allow viewing payloads and header values. Each access is recorded in the audit log.
    #[arg(long)]
    show_payloads: bool,
}

pub(crate) async fn run(global: &GlobalArgs, serve: ServeArgs) -> Result<Exit> {
    if !serve.listen.ip().is_loopback() && serve.host.is_empty() {
        bail!("a non-loopback --listen address needs --host: the name or address that browsers will use");
    }
    let given = given_token(&serve)?;
    let token = given.clone().unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    let store = store::open(global, OpenMode::LongRunning).await?;

    let admin = serve.host.iter().fold(Admin::new(store.operator.clone(), &store.name), Admin::host);
    let (admin, role) = match serve.read_only || store.is_read_only() {
        true => (admin.read_only_token(&token), Role::ReadOnly),
        false => (admin.token(&token), Role::Operate),
    };
    let router = if serve.show_payloads { admin.show_payloads_to(role) } else { admin }.router()?;

    let listener = TcpListener::bind(serve.listen).await;
    let listener = listener.with_context(|| format!("can't listen on {}; see --listen", serve.listen))?;
    let url = format!("http://{}/", listener.local_addr()?);
    let generated = given.is_none().then_some(token);
    if global.json {
        outln!("{}", serde_json::json!({ "url": url, "token": generated }));
    } else {
        outln!("{url}");
        generated.inspect(|token| errln!("Log in with this token: {token}"));
        errln!("Serving the admin UI for {}. Press Ctrl-C to stop.", store.name);
    }
    let serving = axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>());
    tokio::select! {
        served = serving.into_future() => served?,
        signal = tokio::signal::ctrl_c() => signal?,
    }
    Ok(Exit::Interrupted)
}

fn given_token(serve: &ServeArgs) -> Result<Option<String>> {
    let token = match (&serve.token_file, env::var(TOKEN_VARIABLE)) {
        (Some(path), _) => {
            std::fs::read_to_string(path).with_context(|| format!("can't read {}", path.display()))?
        }
        (None, Ok(token)) => token,
        (None, Err(VarError::NotPresent)) => return Ok(None),
        // The error's own message would include the token.
        (None, Err(VarError::NotUnicode(_))) => bail!("{TOKEN_VARIABLE} is not valid UTF-8"),
    };
    Ok(Some(token.trim().to_owned()))
}
