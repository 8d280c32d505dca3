//! `einmal serve`: the page for operators, by itself.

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

const TOKEN: &str = "EINMAL_ADMIN_TOKEN";

// The token is no argument: every user of the machine could read that.
#[derive(clap::Args)]
pub(crate) struct ServeArgs {
    /// Address and port. With port 0 a free one is taken. Beyond loopback it needs --host, and a proxy for TLS.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7411")]
    listen: SocketAddr,
    /// A name or address under which browsers reach it, beside loopback. Can be given more than once.
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,
    /// A file that holds the token for the log-in. Unless given, EINMAL_ADMIN_TOKEN; without that, one is made and shown.
    #[arg(long, value_name = "PATH")]
    token_file: Option<PathBuf>,
    /// Nothing can be changed.
    #[arg(long)]
    read_only: bool,
    /// Payloads and the values of headers can be looked at. Each look goes into the audit log.
    #[arg(long)]
    show_payloads: bool,
}

pub(crate) async fn run(global: &GlobalArgs, serve: ServeArgs) -> Result<Exit> {
    if !serve.listen.ip().is_loopback() && serve.host.is_empty() {
        bail!("--listen beyond loopback needs --host: the name or address that browsers ask for");
    }
    let given = given_token(&serve)?;
    let token = given.clone().unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    let store = store::open(global, OpenMode::LongRunning).await?;

    let admin = serve.host.iter().fold(Admin::new(store.operator.clone(), &store.name), Admin::host);
    let (admin, role) = match serve.read_only {
        true => (admin.read_only_token(&token), Role::ReadOnly),
        false => (admin.token(&token), Role::Operate),
    };
    let router = if serve.show_payloads { admin.show_payloads_to(role) } else { admin }.router()?;

    let listener = TcpListener::bind(serve.listen).await;
    let listener = listener.with_context(|| format!("can't listen on {}; see --listen", serve.listen))?;
    let (url, generated) = (format!("http://{}/", listener.local_addr()?), given.is_none().then_some(token));
    if global.json {
        outln!("{}", serde_json::json!({ "url": url, "token": generated }));
    } else {
        outln!("{url}");
        generated.inspect(|token| errln!("Log in with this token: {token}"));
        errln!("The page of {} is served until Ctrl-C.", store.name);
    }
    let serving = axum::serve(listener, router.into_make_service_with_connect_info::<SocketAddr>());
    tokio::select! {
        served = serving.into_future() => served?,
        signal = tokio::signal::ctrl_c() => signal?,
    }
    Ok(Exit::Interrupted)
}

fn given_token(serve: &ServeArgs) -> Result<Option<String>> {
    let token = match (&serve.token_file, env::var(TOKEN)) {
        (Some(path), _) => {
            std::fs::read_to_string(path).with_context(|| format!("can't read {}", path.display()))?
        }
        (None, Ok(token)) => token,
        (None, Err(VarError::NotPresent)) => return Ok(None),
        // Its own words would show the value.
        (None, Err(VarError::NotUnicode(_))) => bail!("{TOKEN} is no text"),
    };
    Ok(Some(token.trim().to_owned()))
}
