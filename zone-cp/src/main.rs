//! The program `zone-cp`.

use std::{process::ExitCode, sync::Arc};

use clap::Parser;
use ursa_plane::commands::{backup, restore, token, wait};
use ursa_runtime::{config, telemetry, tls};
use ursa_zone_cp::{
    app,
    cli::{Cli, ZoneCpCommand},
    config::Config,
};
use ursa_zone_envoy::ProxyConfigEncoder;

/// Use mimalloc, because a control plane allocates many small objects from all threads and runs for
/// months. The system allocator would take a sixth of the CPU time under load, and more memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    ursa_plane::exit_code(|| {
        let (file, check, overrides) = match Cli::parse().command {
            ZoneCpCommand::Run { config, check, overrides } => (config, check, overrides),
            ZoneCpCommand::Backup(args) => return wait(backup::run::<Config>(&args)),
            ZoneCpCommand::Restore(args) => return wait(restore::run::<Config>(&args)),
            ZoneCpCommand::Token(command) => return wait(token::run::<Config>(&command)),
            ZoneCpCommand::Crds => {
                print!("{}", ursa_zone_kubernetes::crds::yaml());
                return Ok(());
            }
        };
        let config = config::load::<Config>(file.as_deref(), &overrides)?.validate()?;
        tls::install_provider();
        if check {
            return config.check_files();
        }
        telemetry::init(&config.telemetry);
        let parts = app::ZoneComponents {
            generator: Arc::new(ProxyConfigEncoder::default()),
            gui: ursa_gui::FILES,
        };
        tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()?
            .block_on(app::run(config, parts))?
            .exit()
    })
}
