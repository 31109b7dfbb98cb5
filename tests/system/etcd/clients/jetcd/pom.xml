<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>dkv.tests</groupId>
  <artifactId>jetcd-client</artifactId>
  <version>0</version>
  <properties>
    <maven.compiler.release>25</maven.compiler.release>
  </properties>
  <dependencies>
    <dependency>
      <groupId>io.etcd</groupId>
      <artifactId>jetcd-core</artifactId>
      <!-- The dependencies of 0.8.8 did not resolve. -->
      <version>0.8.7</version>
    </dependency>
  </dependencies>
</project>
