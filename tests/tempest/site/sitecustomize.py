"""Lets tempest.conf set polling intervals below one second. Python imports this file at start-up."""

from oslo_config import cfg
from tempest import config

for group in (config.ComputeGroup, config.ImageGroup, config.NetworkGroup, config.VolumeGroup):
    group[:] = [cfg.FloatOpt(option.name, default=1) if option.name == "build_interval" else option for option in group]
