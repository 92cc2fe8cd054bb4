//! The program `global-cp`.

use std::process::ExitCode;

use clap::Parser;
use ursa_global_cp::{
    app,
    cli::{Cli, GlobalCpCommand},
    config::Config,
    encryption, kubernetes, member, pending_deletions, pki, recover,
};
use ursa_plane::commands::{backup, restore, token, wait};
use ursa_runtime::{config, telemetry, tls};

/// The mimalloc allocator. A control plane allocates mostly small objects, from all threads, and runs for months. The system's
/// allocator would take a sixth of the processor time under load, and use more memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    ursa_plane::exit_code(|| {
        let (file, check, overrides) = match Cli::parse().command {
            GlobalCpCommand::Run { config, check, overrides } => (config, check, overrides),
            GlobalCpCommand::Pki(command) => return pki::run(&command),
            GlobalCpCommand::HeldRemovals(command) => return wait(pending_deletions::run(command)),
            GlobalCpCommand::Member(command) => return wait(member::run(command)),
            GlobalCpCommand::Kubernetes(command) => {
                telemetry::init(&telemetry::Config::default());
                return wait(kubernetes::run(&command));
            }
            GlobalCpCommand::Encryption(command) => return wait(encryption::run(&command)),
            GlobalCpCommand::Backup(args) => return wait(backup::run::<Config>(&args)),
            GlobalCpCommand::Restore(args) => return wait(restore::run::<Config>(&args)),
            GlobalCpCommand::Token(command) => return wait(token::run::<Config>(&command)),
            GlobalCpCommand::Recover(args) => match wait(recover::run(&args))? {
                recover::RecoverOutcome::Done => return Ok(()),
                recover::RecoverOutcome::NotAccepted => std::process::exit(recover::NOT_ACCEPTED),
            },
        };
        let config = config::load::<Config>(file.as_deref(), &overrides)?.validate()?;
        tls::install_provider();
        if check {
            return config.check_files();
        }
        telemetry::init(&config.telemetry);
        tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()?
            .block_on(app::run(config, ursa_gui::FILES))?
            .exit()
    })
}
