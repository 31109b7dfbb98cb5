# frozen_string_literal: true

require_relative "credentials"

module Dkv
  # A client's current credentials, and the files from which they are reloaded.
  class CredentialSource
    # Seconds until invalid files are read again even if they are unchanged, because the certificate
    # may have become valid. Decrypting a key is too slow to repeat for every rejected request.
    RETRY_DELAY = 1.0

    # The last valid Credentials.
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
      @versions = versions
      @retry_at = Float::INFINITY
      @current = read.call(*paths)
    end

    # Reads the files if they have changed. Returns whether #current is new.
    def reload(now)
      found = versions
      return false if found.include?(nil) || (found == @versions && now < @retry_at)

      @versions = found
      @current = @read.call(*@paths)
      @retry_at = Float::INFINITY
      true
    rescue Rejected
      @retry_at = now + RETRY_DELAY
      false
    end

    private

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
