//! Exposes Kafka's broker configs as options: `log.retention.ms` becomes `--log-retention-ms`.

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use straum_broker::metadata::config_defs::{CONFIG_DEFS, ConfigDef, ConfigEffect};
use straum_broker::metadata::configs::{BrokerConfigs, ConfigMap};
use straum_broker::metadata::group_configs::GroupConfigs;

/// The options that stand for Kafka's broker configs.
#[derive(Clone, Debug, Default)]
pub(super) struct ConfigOptions {
    /// The broker configs that were set explicitly.
    pub(super) explicit: ConfigMap,
}

/// Returns the broker configs that have an effect, with their names.
fn effective_configs() -> impl Iterator<Item = (&'static str, &'static ConfigDef)> {
    let defs = CONFIG_DEFS.iter().filter(|def| matches!(def.effect, ConfigEffect::Supported(_)));
    defs.filter_map(|def| Some((def.broker?, def)))
}

fn config_option((name, def): (&'static str, &'static ConfigDef)) -> Arg {
    let values = def.valid_values(name);
    let check = move |value: &str| {
        let invalid = || format!("expected {}", values.describe());
        values.accepts(value).then(|| value.to_owned()).ok_or_else(invalid)
    };
    Arg::new(name)
        .long(name.replace('.', "-"))
        .value_name("VALUE")
        .default_value(def.default)
        .allow_negative_numbers(true)
        .value_parser(check)
        .help(def.effect.documentation())
        .help_heading("Kafka broker configs")
}

impl Args for ConfigOptions {
    fn augment_args(command: Command) -> Command {
        command.args(effective_configs().map(config_option))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for ConfigOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let explicit = effective_configs().filter_map(|(name, _)| {
            let is_explicit = matches.value_source(name) == Some(ValueSource::CommandLine);
            let value = matches.get_one::<String>(name).filter(|_| is_explicit)?;
            Some((name.to_owned(), value.clone()))
        });
        let configs = BrokerConfigs { static_configs: explicit.collect(), ..Default::default() };
        let checked = GroupConfigs::new(None, &configs).validate();
        checked.map_err(|error| clap::Error::raw(ErrorKind::ArgumentConflict, error))?;
        Ok(Self { explicit: configs.static_configs })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.explicit.extend(Self::from_arg_matches(matches)?.explicit);
        Ok(())
    }
}
