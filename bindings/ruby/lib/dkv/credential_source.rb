# frozen_string_literal: true

require_relative "credentials"
require_relative "interrupts"

module Dkv
  # A client's current credentials, and the files from which they are reloaded.
  class CredentialSource
    # Seconds until invalid files are read again even if they are unchanged, because the certificate
    # may have become valid. Decrypting a key is too slow to repeat for every rejected request.
    RETRY_DELAY = 1.0

    # The Credentials in use. Only #adopt changes them.
    attr_reader :current

    # Creates a source from the path or the text of a bundle.
    def self.bundle(bundle, passphrase)
      return new { Credentials.bundle(bundle, passphrase: passphrase) } if Credentials.text?(bundle)

      new(bundle) { |path| Credentials.bundle(path, passphrase: passphrase) }
    end

    # Creates a source from a Hash with the paths :trust, :certificate and :key.
    def self.files(files, passphrase)
      new(*files.values) do |*paths|
        Credentials.files(**files.keys.zip(paths).to_h, passphrase: passphrase)
      end
    end

    # The block reads Credentials from the paths. Raises Rejected if they are invalid.
    def initialize(*paths, &read)
      @paths = paths.map { |it| File.absolute_path(it) } # the program may change its directory
      @read = read
      @reader = nil
      @mutex = Mutex.new # Lets only one thread read at a time.
      @versions = versions
      @retry_at = Float::INFINITY
      @latest = read.call(*paths)
      @current = @latest
    end

    # Reads the files if they have changed.
    def read(now) = @mutex.synchronize { read_changes(now) }

    # Starts #read in a thread, and returns whether it has. Each access to a file releases the
    # interpreter lock, so in a busy program the I/O thread would stall for seconds.
    def start_reading(now)
      return false if @paths.empty? || reading?

      @reader = Interrupts.thread("dkv credentials") { read(now) }
      true
    rescue ThreadError
      false # The process is out of threads, so the current credentials must do for now.
    end

    def reading? = @reader&.alive? || false

    # Makes the last valid credentials that were read #current. Returns whether they are new.
    def adopt
      return false if @current.equal?(@latest)

      @current = @latest
      true
    end

    private

    def read_changes(now)
      found = versions
      return if found.include?(nil) || (found == @versions && now < @retry_at)

      @versions = found
      @latest = @read.call(*@paths)
      @retry_at = Float::INFINITY
    rescue Rejected
      @retry_at = now + RETRY_DELAY
    end

    # Returns a fingerprint of each file, or nil if it is missing or not a regular file (reading a
    # pipe would block).
    def versions
      @paths.map do |path|
        status = File.stat(path)
        [status.ino, status.size, status.ctime] if status.file?
      rescue SystemCallError
        nil
      end
    end
  end
end
