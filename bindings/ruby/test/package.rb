# frozen_string_literal: true

# Builds and installs the gem, and runs the README's programs with it, outside the clone.

require "minitest/autorun"
require "open3"
require "tmpdir"

class PackageTest < Minitest::Test
  ROOT = File.expand_path("..", __dir__)
  FIRST, ELECTION, KEYS, *UNTESTED = File.read("#{ROOT}/README.md").scan(/^```ruby\n(.*?)^```/m).flatten
  HOME = Dir.mktmpdir
  Minitest.after_run { FileUtils.rm_rf(HOME) }
  INSTALLED = { "GEM_HOME" => HOME, "GEM_PATH" => [HOME, *Gem.path].join(":") }.freeze

  def self.gem(*arguments, **options)
    output, status = Open3.capture2e(INSTALLED, "gem", *arguments, **options)
    raise output unless status.success?
  end

  gem "build", "dkv.gemspec", "--output", "#{HOME}/dkv.gem", chdir: ROOT
  gem "install", "--local", "--no-document", "#{HOME}/dkv.gem", chdir: HOME

  def start(program, *arguments, &block)
    IO.popen(INSTALLED, ["ruby", "-e", "$stdout.sync = true", "-e", program, *arguments],
             chdir: HOME, &block)
  end

  def output_of(program)
    start(program, &:read).tap { assert_predicate Process.last_status, :success? }
  end

  def test_the_gem_has_its_licence_and_every_program_has_a_test
    assert_equal File.read("#{ROOT}/../../LICENSE"), File.read(Dir["#{HOME}/gems/dkv-*/LICENSE"][0])
    assert_empty UNTESTED
  end

  def test_a_lock_and_a_watch
    assert_match %r{\Areports/last = done with token \d+\n\z}, output_of(FIRST)
  end

  def test_keys_and_leases
    assert_equal "web/a is up\nweb/b is up\n", output_of(KEYS)
  end

  def test_next_candidate_takes_over_when_the_leader_is_terminated
    candidates = [one = start(ELECTION, "one")]
    assert_equal "the leader is nobody\n", one.gets
    token = Integer(one.gets[/leading with token (\d+)/, 1])
    candidates << (two = start(ELECTION, "two"))
    assert_equal "the leader is one\n", two.gets
    Process.kill(:TERM, one.pid)
    assert_operator Integer(two.gets[/leading with token (\d+)/, 1]), :>, token
  ensure
    candidates.each { |it| Process.kill(:TERM, it.pid) }.each(&:close)
  end
end
