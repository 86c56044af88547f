<?xml version="1.0" encoding="UTF-8"?>
<!-- Resolves jetcd for Main.java, which runs from source. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>dev.ballast</groupId>
  <artifactId>client</artifactId>
  <version>0</version>
  <dependencies>
    <dependency>
      <groupId>io.etcd</groupId>
      <artifactId>jetcd-core</artifactId>
      <version>0.8.5</version>
    </dependency>
  </dependencies>
</project>
