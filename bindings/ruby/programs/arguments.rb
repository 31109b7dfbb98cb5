# frozen_string_literal: true

require "optparse"
require_relative "../lib/dkv"

# Command-line options shared by the test programs: endpoints and credentials.
module Arguments
  # Parses `--endpoints H:P,... --trust F --certificate F --key F`, which default to the DKV_*
  # environment variables. Without a key, DKV_BUNDLE is used. `numbers` maps additional integer
  # options to their defaults. Returns the client and the values of those options.
  def self.read(**numbers)
    files = %i[trust certificate key].to_h { |name| [name, ENV["DKV_#{name.upcase}"]] }
    endpoints = ENV.fetch("DKV_ENDPOINTS", "")
    OptionParser.new do |options|
      options.on("--endpoints H:P,...") { |it| endpoints = it }
      files.each_key { |name| options.on("--#{name} FILE") { |it| files[name] = it } }
      numbers.each_key { |name| options.on("--#{name} N", Integer) { |it| numbers[name] = it } }
    end.parse!
    files[:bundle] = ENV["DKV_BUNDLE"] unless files[:key]
    [Dkv::Client.new(endpoints.tr(",", " ").split, **files), numbers]
  end
end
